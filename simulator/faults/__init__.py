"""Fault injection for the simulation: the nemesis, operator actions and attackers."""
