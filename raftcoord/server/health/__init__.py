"""Replica health: reports to the leader, state hashes, fsync latency and warnings."""
