"""Recounts the bytes under each top-level prefix with a full scan, to check the state machine's sums."""

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from raftcoord.machine import Machine
from raftcoord.machine.sizes import size_of_stored
from raftcoord.objects.queue.operations import Put
from raftcoord.objects.schedule.operations import Run
from raftcoord.protocol.permissions import path_of
from raftcoord.protocol.prefixes import top_prefix_of

# Not imported from the state machine: a released cluster version must keep charging these amounts.
_OVERHEAD_BYTES: Final = {"queues": 896, "semaphores": 384, "topics": 1792}
_DEADLINE_BYTES: Final = 320
_LOCK_BYTES: Final = 688
_REAL_IF: Final = {"variables": "value", "events": "is_set", "topics": "start"}  # otherwise a placeholder


def prefix_of(name: bytes) -> str:
    """Return the top-level prefix of a packed name, as permissions see it."""
    segment, slash, _ = (path_of(name) or "").partition("/")
    return segment + slash if slash else ""


def counted_by_prefix(machine: Machine) -> Counter[str]:
    """Return the machine's own sums, including its unsettled charges, without changing the machine."""
    sums = Counter({prefix.decode(): size for prefix, size in machine.prefixes._used.items()})
    for name, size_bytes in machine._context.charges.items():
        sums[top_prefix_of(name).decode()] += size_bytes
    return sums


def recounted_by_prefix(machine: Machine) -> Counter[str]:
    """Return the sums that the stored objects add up to."""
    sums: Counter[str] = Counter()
    for name, size_bytes in _sizes(machine):
        sums[prefix_of(name)] += size_bytes
    return sums


def _sizes(machine: Machine) -> Iterator[tuple[bytes, int]]:
    context = machine._context
    for (tag, name), _, _ in (*context.deadlines.all(), *context.delays.all()):
        if tag not in ("tokens", "access"):
            yield name, _DEADLINE_BYTES
    free_waits: Counter[tuple[Any, bytes]] = Counter()
    for session in context.sessions.values():
        for waiter in session.waits.values():
            if waiter in context.serving.woken:
                if isinstance(waiter.operation, Put):
                    yield waiter.name, waiter.size_bytes
            elif not isinstance(waiter.operation, Put | Run):
                free_waits[waiter.kind, waiter.name] += waiter.size_bytes
    for tag, kind in context.kinds.items():
        for name, item in kind.table.items():
            if tag == "locks":
                yield name, (_LOCK_BYTES + len(name)) * len(item.holders)
            elif tag not in _REAL_IF or getattr(item, _REAL_IF[tag]):
                yield name, size_of_stored(item.fields()) - free_waits[kind, name]
                yield name, _OVERHEAD_BYTES.get(tag, 0)
