"""Reads other than a single linearizable one: follower reads, stale reads and watches."""
