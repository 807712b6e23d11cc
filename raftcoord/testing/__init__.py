"""pytest fixtures, a linearizability checker and deterministic simulation; not imported in production."""
