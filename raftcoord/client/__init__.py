"""The client: connection, session, failover; what the asyncio objects have in common.

Nothing here imports the objects, which build on it. Nor the server, the consensus or the machine: the wire is
all that is shared with them.
"""
