"""The asyncio client: connections, sessions, failover, and the base classes of handles.

This package does not import the objects, which build on it. It shares only the wire protocol with the server,
the consensus layer and the state machine.
"""
