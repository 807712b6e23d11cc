"""Stored pickles of release 0.1.0 name this module."""

from raftcoord.dask.pub import _wake

__all__ = ["_wake"]
