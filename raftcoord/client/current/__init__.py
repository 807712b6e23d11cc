"""Selects the client that an object uses when none is passed explicitly, and that client's core."""
