"""The reference model against which the simulation checks the state machine."""
