"""Pickles of release 0.1.0 name this module."""

from raftcoord.objects.lock.handle import RWLock

__all__ = ["RWLock"]
