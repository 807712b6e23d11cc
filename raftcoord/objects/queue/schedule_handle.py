"""Pickles of release 0.2.0 name this module."""

from raftcoord.objects.schedule.handle import Schedule

__all__ = ["Schedule"]
