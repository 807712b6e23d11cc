"""Checks of Raft safety invariants, shared by the simulation and the fault injection fixture."""
