"""Logs that exceed each budget of a batch: a release since 0.7.0 writes them, and later releases replay them.

The random logs of `stored_logs.py` are too small to defer any work.

Invariants:
  1. An outcome includes a digest of the snapshot, so the logs also pin the stored form of deferred work.
  2. A log goes on until no work is left over.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final

from msgspec.msgpack import encode

from raftcoord import __version__
from raftcoord.machine import Machine
from raftcoord.objects.barrier import operations as barrier
from raftcoord.objects.event import operations as event
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.latch import operations as latch
from raftcoord.objects.limit import operations as limit
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.queue.options import Options
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.cluster import RaiseVersion, SetEpoch
from raftcoord.protocol.sessions import Cancel, ExpireSessions, OpenSession
from tests.compatibility.frozen_schema import cluster_version, schema

LEADER: Final = 0  # in place of a session
SMALL: Final = encode(1)
LARGE: Final = encode("x" * 5000)  # counts as several items

Log = list[tuple[bytes, dict[str, Any]]]  # each entry with its outcome


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


def outcome_of(machine: Machine, applied: Any) -> dict[str, Any]:
    return {
        "results": digest(encode([applied.results, applied.completed, applied.ended])),
        "completed waits": len(applied.completed),
        "store bytes": machine.store_bytes,
        "has leftover work": has_leftover_work(machine),
        "snapshot": digest(b"".join(machine.begin_snapshot())),
    }


def has_leftover_work(machine: Machine) -> bool:
    return (due_ms := machine.next_deadline_ms()) is not None and due_ms <= machine.now_ms


def first_difference(log: Log, *, restores: bool = False) -> str | None:
    """Replay a log. With `restores`, every entry is applied to a machine that started from a snapshot."""
    machine = Machine(KINDS)
    for index, (entry, recorded) in enumerate(log, 1):
        if (replayed := outcome_of(machine, machine.apply_entry(entry))) != recorded:
            return f"entry {index}\nrecorded: {recorded}\nreplayed: {replayed}"
        if restores:
            machine.restore(list(machine.begin_snapshot()))
    return None


class Writer:
    """Collects commands into batches, and applies each batch."""

    def __init__(self, version: int) -> None:
        self.log: Log = []
        self.now_ms = 0
        self._machine, self._commands, self._sequences = Machine(KINDS), [], Counter[int]()
        self.send(LEADER, RaiseVersion(version, __version__))
        self.send(LEADER, *(OpenSession(bytes([number]) * 16, 10_000, f"c{number}") for number in range(3)))
        self.sessions = [session for _, session in self.commit()[1:]]

    def send(self, session: int, *operations: Any) -> int:
        """Add commands to the batch, and return the last sequence number."""
        for operation in operations:
            self._sequences[session] += session != LEADER
            self._commands.append([session, self._sequences[session], 0, operation])
        return self._sequences[session]

    def commit(self) -> list[Any]:
        """Apply the batch, and return its results."""
        entry, self._commands = encode([self.now_ms, self._commands]), []
        applied = self._machine.apply_entry(entry)
        self.log.append((entry, outcome_of(self._machine, applied)))
        return applied.results

    def finish(self) -> Log:
        self.commit()
        while has_leftover_work(self._machine):
            self.commit()
        return self.log


def names(prefix: str, numbers: Iterable[int]) -> list[bytes]:
    return [encode(f"{prefix}{number}") for number in numbers]


A, B, C, D = names("a/", range(2)) + names("b/", range(2))  # prefixes take turns, and so do their objects


def wakeups(log: Writer) -> None:
    """One batch wakes the waiters of every broadcast kind. Some give up before their turn."""
    waiter, quitter, waker = log.sessions
    log.send(waiter, *[variable.Get(A)] * 700, *[variable.Watch(C, 0)] * 150, *[event.Wait(C)] * 700)
    log.send(waiter, *[topic.Read(B, 0, 10)] * 200, *[barrier.Arrive(D, 601)] * 600)
    last = log.send(waiter, *[latch.Wait(B, 1)] * 600)
    log.send(quitter, *[latch.Wait(B, 1)] * 50)
    log.commit()
    log.send(waker, variable.Set(A, LARGE), variable.Set(C, LARGE), event.Set(C), barrier.Arrive(D, 601))
    log.send(waker, topic.Publish(B, 10, 10**6, 0, [LARGE]), latch.CountDown(B, 1, 1))
    log.commit()
    log.send(waiter, Cancel(last))
    log.send(LEADER, ExpireSessions([quitter]))
    log.send(waker, event.Clear(C), event.Wait(C), event.Set(C))


def queues(log: Writer) -> None:
    """Paused queues resume for every kind of consumer, and a full queue loses its limit."""
    consumer, producer, operator = log.sessions
    group, full = names("c/", range(6)), encode("d/full")
    log.send(producer, queue.Put(full, [SMALL], Options(maxsize=3)), *[queue.Put(full, [SMALL] * 3)] * 250)
    for name, count in ((A, 700), (B, 2400), (C, 750), (group[0], 300)):
        log.send(producer, queue.Put(name, [SMALL] * count), queue.Pause(name))
    log.send(consumer, *[queue.Claim(A)] * 700, *[queue.Get(B, 8)] * 300)
    log.send(consumer, *[queue.ClaimMany([C], 3, [])] * 250, *[queue.ClaimMany(group, 2, [])] * 150)
    log.commit()
    log.send(operator, *map(queue.Resume, (A, B, C, group[0])), queue.Configure(full, Options(maxsize=0)))
    log.send(operator, queue.Get(group[0], 1, wait=False), queue.Put(full, [SMALL], wait=False))


def idle_turns(log: Writer) -> None:
    """Deferred queues lose their only waiter, so that their turns serve nothing."""
    consumer, quitter, operator = log.sessions
    abandoned = names("b/", range(3))
    for name, count in ((A, 4100), *((name, 1) for name in abandoned)):
        log.send(operator, queue.Put(name, [SMALL] * count), queue.Pause(name))
    log.send(consumer, *[queue.Get(A, 1)] * 4100)
    log.send(quitter, *(queue.Get(name, 1) for name in abandoned))
    log.commit()
    log.send(operator, *map(queue.Resume, (A, *abandoned)))
    log.send(LEADER, ExpireSessions([quitter]))


def locks(log: Writer) -> None:
    """One batch frees a lock for readers, the locks of wide requests, and a semaphore."""
    holder, waiter, other = log.sessions
    wide = names("c/", range(6))
    log.send(holder, lock.Acquire([A]), lock.Acquire(wide, 6), semaphore.Acquire(C, 1))
    log.send(waiter, *[lock.Acquire([A], shared=True)] * 900, *[lock.Acquire(wide, 6, shared=True)] * 650)
    log.send(waiter, *[semaphore.Acquire(C, 1)] * 100)
    log.commit()
    log.send(LEADER, ExpireSessions([holder]))
    log.send(other, semaphore.Close(C), lock.Acquire(wide[:1], wait=False))


def leases(log: Writer) -> None:
    """A semaphore's limit is raised for many waiters, and lowered before all of them are served."""
    waiter, operator, other = log.sessions
    log.send(waiter, *[semaphore.AcquireTimed(A, 1, unused_ttl_ms=1000)] * 4200)
    log.commit()
    log.send(operator, semaphore.Configure(A, 5000))
    log.send(other, semaphore.Acquire(A, 2, wait=False), semaphore.Acquire(A, 2))
    log.commit()
    log.send(operator, semaphore.Configure(A, 4100))


def permits(log: Writer) -> None:
    """The permits of many waiters are due together."""
    log.send(log.sessions[0], limit.Take(A, 10**6, 1000, 10**6, 10**6))
    log.send(log.sessions[1], *[limit.Take(A, 10**6, 1000, 1, 10**6)] * 2100)
    log.commit()
    log.now_ms += 1000


def timers(log: Writer, count: int = 1400) -> None:
    """The TTLs and delays of several prefixes are due together, after an outage."""
    session = log.sessions[0]
    log.send(session, *(variable.Set(name, SMALL, ttl_ms=1) for name in names("a/", range(count))))
    log.send(session, *(variable.Set(name, SMALL, ttl_ms=2) for name in names("b/", range(400))))
    log.send(session, *(queue.Put(name, [SMALL], delay_ms=3) for name in names("c/", range(400))))
    log.commit()
    log.now_ms += 10


def timers_after_outage(log: Writer) -> None:
    log.send(LEADER, SetEpoch(1000, after_outage=True), SetEpoch(61_000, after_outage=True))
    timers(log)


def cleanup(log: Writer) -> None:
    """Sessions end with many holds, many waits, and waits for many objects."""
    holder, waiter, wide_waiter = log.sessions
    held = names("a/", range(1200))
    log.send(holder, *(lock.Acquire([name]) for name in held), lock.Acquire(names("b/", range(100)), 100))
    log.send(waiter, *[event.Wait(C)] * 1100)
    log.send(wide_waiter, *[lock.Acquire(held[:64], 64)] * 30)
    log.commit()
    log.send(LEADER, ExpireSessions([wide_waiter, waiter, holder]))


def write(scenario: Callable[[Writer], None], version: int) -> Log:
    scenario(log := Writer(version))
    return log.finish()


def logs() -> dict[str, Log]:
    """Return each scenario at the newest cluster version, and at the versions that had other budgets."""
    versions = {"": cluster_version(schema()), " at version 6": 6}
    return {
        f"{scenario.__name__}{suffix}": write(scenario, version)
        for suffix, version in versions.items()
        for scenario in (wakeups, queues, locks, permits, timers_after_outage, cleanup)
    } | {
        "idle_turns": write(idle_turns, versions[""]),
        "timers at version 1": write(lambda log: timers(log, 10_000), 1),
        "cleanup at version 1": write(cleanup, 1),
        **({"leases": write(leases, versions[""])} if versions[""] >= 8 else {}),
    }
