"""Stored pickles of release 0.1.0 name this module."""

from raftcoord.dask.leases import Semaphore

__all__ = ["Semaphore"]
