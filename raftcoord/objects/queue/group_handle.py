"""Data that releases up to 0.3.0 stored, such as pickles, names this module."""

from raftcoord.objects.queue.handles.group_handle import QueueGroup

__all__ = ["QueueGroup"]
