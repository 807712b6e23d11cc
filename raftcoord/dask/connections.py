"""Stored pickles of release 0.1.0 name this module."""

from raftcoord.dask.shared_clients import Carried

__all__ = ["Carried"]
