"""Replica configuration: the settings, their sources and their validation."""
