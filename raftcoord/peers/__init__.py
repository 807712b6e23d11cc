"""The peer transport: authenticated connections between replicas, and split-brain protection."""
