"""Safety and liveness checkers for a simulated run."""
