"""The commands that unblock the most waiters at once, for `longest_step`."""

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from raftcoord.machine.wait_queue import BROADCAST_EXEMPT_WAITERS, WAIT_QUEUE_LENGTH_MAX
from raftcoord.objects.barrier import operations as barrier
from raftcoord.objects.event import operations as event
from raftcoord.objects.limit import operations as limit
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.queue.options import Options
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.sessions import Cancel, CloseSession, Confirm
from raftcoord.protocol.values import pack_name

NAME: Final = pack_name("crowd")
NAMES: Final = [pack_name(f"crowd/{number}") for number in range(1000)]
VALUE: Final = b"x" * 100
LARGE: Final = b"x" * 16_000
MOST: Final = WAIT_QUEUE_LENGTH_MAX
FIRST_FENCE: Final = 2  # the session's id is 1


class Crowd(NamedTuple):
    """One session applies `before`, and `command` a millisecond later."""

    what: str
    before: Sequence[Operation[Any]]
    command: Operation[Any]


def _on_queues() -> Iterator[Crowd]:
    paused: list[Operation[Any]] = [queue.Pause(NAME), *[queue.Put(NAME, [VALUE] * MOST)] * 4]
    for what, wait, count in (
        ("batch claims", queue.ClaimMany([NAME], 1000, []), 40),
        ("group claims", queue.ClaimMany([NAME, *NAMES[:19]], 80, []), 500),
        ("batch gets", queue.Get(NAME, 200), 200),
    ):
        yield Crowd(f"resuming a queue with {count} {what}", [*paused, *[wait] * count], queue.Resume(NAME))
    puts = [queue.PutTimed(NAME, [VALUE] * 500, ttl_ms=60_000)] * 201
    bounded, unbounded = (queue.Configure(NAME, Options(maxsize=maxsize)) for maxsize in (500, 0))
    yield Crowd("lifting `maxsize` for 200 batch puts", [bounded, *puts], unbounded)
    claims = [queue.Claim(NAME)] * (MOST - 1)
    blocked: list[Operation[Any]] = [queue.Get(NAME, MOST), queue.Put(NAME, [VALUE] * (MOST - 1)), *claims]
    yield Crowd("cancelling a batch get ahead of 10,000 claims", blocked, Cancel(1))
    yield Crowd("closing a queue with 10,000 waiters", claims, queue.Close(NAME))


def crowds() -> Iterator[Crowd]:
    yield from _on_queues()
    readers = [lock.Acquire(NAMES, 1000), *[lock.Acquire(NAMES, 1000, shared=True)] * 200]
    yield Crowd("releasing 1,000 locks to 200 readers of all", readers, lock.Release(FIRST_FENCE))
    yield Crowd("ending a session with 200 waits for 1,000 locks", readers, CloseSession())
    watches: list[Operation[Any]] = []
    for revision, name in enumerate(NAMES[:400], FIRST_FENCE):
        watches += [variable.Set(name, VALUE, ttl_ms=1)]
        watches += [variable.Watch(name, revision)] * BROADCAST_EXEMPT_WAITERS
    yield Crowd("expiry of 400 variables with 100 watches each", watches, Confirm())
    for what, wait, command in (
        ("setting a 16 kB variable", variable.Get(NAME), variable.Set(NAME, LARGE)),
        ("publishing 16 kB", topic.Read(NAME, 0, 1), topic.Publish(NAME, 1, len(LARGE), 0, [LARGE])),
        ("setting an event", event.Wait(NAME), event.Set(NAME)),
        ("closing a semaphore", semaphore.Acquire(NAME, 1), semaphore.Close(NAME)),
        ("raising a semaphore's limit", semaphore.Acquire(NAME, 1), semaphore.Configure(NAME, MOST)),
        ("breaking a barrier", barrier.Arrive(NAME, MOST), barrier.Break(NAME)),
        ("completing a barrier", barrier.Arrive(NAME, MOST), barrier.Arrive(NAME, MOST)),
        ("raising a rate limit", limit.Take(NAME, 1, 1000, 1, 10**8), limit.Take(NAME, 10**5, 1000, 1, 0)),
    ):
        yield Crowd(f"{what} with 10,000 waiters", [wait] * (MOST - 1), command)
