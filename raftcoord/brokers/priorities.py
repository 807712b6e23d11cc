"""Maps a message's priority to the priority of a queue item."""

from typing import Any

from raftcoord.objects.queue.operations import PRIORITY_MAX


def item_priority(priority: Any) -> int:
    """Clamp a priority to the queue's range, as RabbitMQ does. None is 0. Raises the errors of `int`."""
    return max(0, min(int(priority or 0), PRIORITY_MAX))
