"""The registry of object kinds. To add a kind, create a package next to this file and list it here."""

from typing import Any, Final

from raftcoord.machine.object_kind import ObjectKind
from raftcoord.objects.barrier.state import Barriers
from raftcoord.objects.event.state import Events
from raftcoord.objects.latch.state import Latches
from raftcoord.objects.limit.state import RateLimits
from raftcoord.objects.lock.state import Locks
from raftcoord.objects.queue.replica.state import Queues
from raftcoord.objects.schedule.state import Schedules
from raftcoord.objects.semaphore.state import Semaphores
from raftcoord.objects.store.state import Store
from raftcoord.objects.topic.state import Topics
from raftcoord.objects.variable.state import Variables

KINDS: Final[tuple[type[ObjectKind[Any]], ...]] = (
    Variables,
    Queues,
    Locks,
    Events,
    Semaphores,
    Topics,
    Latches,
    Barriers,
    RateLimits,
    Schedules,
    Store,
)
