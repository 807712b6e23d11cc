"""The client API: handshake, request dispatch, linearizable and stale reads."""
