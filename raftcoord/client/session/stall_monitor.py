"""Explains calls that hang in a healthy cluster: `long_wait` in the waiter, and `long_hold` in the holder.

Only the holder's process knows which thread or task has a lock, so each side logs what it knows.
`protocol/stalls.py` defines when a lock or semaphore is stalled.

Invariants:
  1. Calls do no work for this module. It samples the client's waits and holds from the session timer, and
     looks up only the objects that have stayed in the samples for `STALLED_AFTER_S`.
  2. It only reads and logs. A thread that has ended may have left its lock to another thread on purpose.
  3. Each side logs a stall once, and an object at most once per `QUIET_S`.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from msgspec import Struct

from raftcoord.client.process.logs import get_logger
from raftcoord.client.session.call import Call
from raftcoord.client.session.holder_lookups import HolderLookups, describe, keys_of, list_clients, sources
from raftcoord.client.session.interface import SessionAccess
from raftcoord.protocol.operation import kind_of, name_of
from raftcoord.protocol.stalls import STALLED_AFTER_S
from raftcoord.protocol.values import unpack_value

logger = get_logger("raftcoord.stalls")  # the manual names it, for silencing

SAMPLE_EVERY_S: Final = 2.0
RETRY_GAP_S: Final = 20.0  # the waits of a retry loop count as one, if the samples miss them for no longer
LOOKUP_AGE_S_MAX: Final = 10.0  # an older lookup is not reported: the lock may have changed hands since
QUIET_S: Final = 600.0
OBJECTS_MAX: Final = 1000  # the oldest waited-for objects, and as many held objects; others are not watched
REPORTS_MAX: Final = 1000  # per `QUIET_S`; further stalls are logged later
OWNERS_MAX: Final = 10  # per line


class _Hold(Protocol):
    """`Hold`, which is in a higher layer."""

    @property
    def kind(self) -> str: ...
    @property
    def fence(self) -> int: ...
    @property
    def keys(self) -> Sequence[bytes]: ...
    def describe_owner(self) -> str: ...


class _Subject(NamedTuple):
    """An object that this client holds or waits for."""

    is_held: bool
    kind: str
    key: bytes


_Sample: TypeAlias = dict[_Subject, list[Any]]  # each subject's holds or waiting calls, oldest first


class _Watch(Struct):
    """What the samples have shown of a subject.

    Attributes:
        marker: changes when the subject makes progress, which restarts the watch.
        election_fence: the latest grant that was found to be an election's.
    """

    marker: object
    since: float
    seen_at: float
    election_fence: int = 0


class StallMonitor:
    """Watches the waits and holds of one client.

    Args:
        holds: returns the client's holds, oldest first.
    """

    def __init__(self, core: SessionAccess, holds: Callable[[], Iterable[_Hold]]) -> None:
        self.lookups = HolderLookups(core)
        self._core, self._holds = core, holds
        self._sampled_at = float("-inf")
        self._watches: dict[_Subject, _Watch] = {}
        self._reports: dict[_Subject, tuple[object, float]] = {}  # the stall and its time, oldest first

    def __repr__(self) -> str:
        return f"<StallMonitor watches={len(self._watches)} {self.lookups!r}>"

    def tick(self) -> None:
        """Take a sample if one is due. Call this about once a second while the client is connected."""
        if self._core.loop.time() - self._sampled_at < SAMPLE_EVERY_S:
            return
        self.lookups.drop_expired()
        if (due := self._sample()) and logger.isEnabledFor(logging.WARNING):
            self._core.background.start(self._check(list(due)))

    # Sampling

    def _sample(self) -> _Sample:
        """Update the watches, and return the subjects that have lasted long enough to be reported now."""
        self._sampled_at = now = self._core.loop.time()
        self._watches = {
            subject: watch for subject, watch in self._watches.items() if now - watch.seen_at <= RETRY_GAP_S
        }
        due = {}
        for subject, members in (_group(self._waits()) | _group(self._held())).items():
            marker, watch = _marker(subject, members), self._watches.get(subject)
            if watch is None or watch.marker != marker:
                watch = self._watches[subject] = _Watch(marker, now, now)
            watch.seen_at = now
            if now - watch.since >= STALLED_AFTER_S and not self._is_quiet(subject):
                due[subject] = members
        return due

    def _waits(self) -> Iterator[tuple[_Subject, object]]:
        for call in self._core.session.state.registered.values():
            operation = call.operation
            if (operation.acquires_lock or operation.stall_hint) and call.is_awaited:
                for key in keys_of(operation):
                    yield _Subject(False, kind_of(type(operation)), key), call

    def _held(self) -> Iterator[tuple[_Subject, object]]:
        for hold in self._holds():
            if (source := sources.get(hold.kind)) is not None:
                for key in hold.keys:
                    yield _Subject(True, source.kind, key), hold

    # Reporting

    async def _check(self, due: list[_Subject]) -> None:
        for kind in dict.fromkeys(subject.kind for subject in due if subject.kind in sources):
            keys = dict.fromkeys(subject.key for subject in due if subject.kind == kind)
            await self.lookups.refresh(sources[kind], list(keys))
        for subject, members in self._sample().items():  # again: a wait or a hold may have ended meanwhile
            if subject.kind in sources:
                self._report_if_stalled(subject, members)
            elif self._record(subject, self._watches[subject].marker):
                operation = members[0].operation
                _log_wait(subject, members[0], operation.stall_hint.format(operation=operation))

    def _report_if_stalled(self, subject: _Subject, members: list[Any]) -> None:
        if (latest := self.lookups.latest(subject.kind, subject.key)) is None:
            return
        held, age_s = latest
        contention, watch = held.contention, self._watches[subject]
        if subject._replace(is_held=False) in self._watches:
            # The lookup for a timeout error runs between two attempts of a retry loop, and misses its wait.
            contention = contention._replace(waiting=max(1, contention.waiting))
        if contention.is_election:
            watch.election_fence = held.fence
        # A leader that resigns deletes its variable first, and looks like a plain holder until its release.
        if not contention.is_stalled or held.fence == watch.election_fence or age_s > LOOKUP_AGE_S_MAX:
            return
        if not subject.is_held:
            if self._record(subject, held.fence):
                _log_wait(subject, members[0], f"the {subject.kind} {describe(held, age_s)}")
            return
        owners = _list_owners(members)
        if self._record(subject, (held.fence, owners)):  # an owner that has ended since is news
            logger.warning(
                "long_hold kind=%s name=%r fence=%d held_s=%.0f acquired_by=%r waiting=%d waiters=%r",
                subject.kind,
                unpack_value(subject.key),
                members[-1].fence,
                contention.blocking_s,
                owners,
                contention.waiting,
                list_clients(held.waiters),
            )

    def _is_quiet(self, subject: _Subject) -> bool:
        """Whether `subject` was logged within the last `QUIET_S`."""
        report = self._reports.get(subject)
        return report is not None and self._core.loop.time() - report[1] < QUIET_S

    def _record(self, subject: _Subject, stall: object) -> bool:
        """Record that a stall is being logged, or return False if it must not be (invariant 3)."""
        if subject in self._reports:
            if self._reports[subject][0] == stall:
                return False
            del self._reports[subject]
        elif len(self._reports) >= REPORTS_MAX:
            if self._is_quiet(oldest := next(iter(self._reports))):
                return False
            del self._reports[oldest]
        self._reports[subject] = stall, self._core.loop.time()
        return True


def _group(members: Iterable[tuple[_Subject, object]]) -> _Sample:
    """Group holds or calls by subject, up to the first that would exceed `OBJECTS_MAX`."""
    groups: _Sample = {}
    for subject, member in members:
        if subject not in groups and len(groups) >= OBJECTS_MAX:
            break
        groups.setdefault(subject, []).append(member)
    return groups


def _marker(subject: _Subject, members: list[Any]) -> object:
    """Return what identifies the subject's progress, as far as this client can see it."""
    if subject.is_held:
        return members[-1].fence
    if subject.kind in sources:
        return None  # only the leader knows whether the lock changes hands
    return members[0].future  # of the oldest put or arrival: the call itself would keep its values alive


def _list_owners(holds: Sequence[_Hold]) -> str:
    owners = list(dict.fromkeys(hold.describe_owner() for hold in holds))
    more = [f"and {len(owners) - OWNERS_MAX} more"] if len(owners) > OWNERS_MAX else []
    return "; ".join(owners[:OWNERS_MAX] + more)


def _log_wait(subject: _Subject, call: Call, hint: str) -> None:
    operation = name_of(type(call.operation))
    logger.warning("long_wait operation=%s name=%r hint=%r", operation, unpack_value(subject.key), hint)
