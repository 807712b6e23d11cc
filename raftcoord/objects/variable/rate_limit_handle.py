"""Pickles of release 0.2.0 name this module."""

from raftcoord.objects.limit.handle import RateLimit

__all__ = ["RateLimit"]
