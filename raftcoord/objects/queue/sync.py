"""Data that releases up to 0.3.0 stored, such as pickles, names this module."""

from raftcoord.objects.queue.handles.sync import Queue, QueueGroup
from raftcoord.objects.schedule.sync import Schedule

__all__ = ["Queue", "QueueGroup", "Schedule"]
