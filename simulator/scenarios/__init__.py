"""Simulation scenarios: their format, generation from a seed, and directed cases."""
