"""Snapshots of the state machine: file format, on-disk store and transfer between replicas."""
