"""The kinds of load that all systems get, and what is read off each."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Final, TypeAlias

from benchmarks.figures import Load

Reading: TypeAlias = tuple[str, str, Callable[[Load], float]]  # what, unit, number


def _per_second(load: Load) -> float:
    return load.per_second


def _median(load: Load) -> float:
    return load.median_ms


def _p99(load: Load) -> float:
    return load.p99_ms


def _longest(load: Load) -> float:
    return load.longest_ms


ROUND_TRIPS_MS: Final = (0, 1, 5)
ZONES_CONNECTIONS: Final = (1, 10, 30, 100)
REAL_ROUND_TRIP: Final = "a byte to another zone and back"
SYNC: Final = "a sync of 300 B"
THROUGHPUT: Final[tuple[Reading, ...]] = (("", "/s", _per_second), (", p99", "ms", _p99))
LATENCY: Final[tuple[Reading, ...]] = ((", median", "ms", _median), (", p99", "ms", _p99))


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """One kind of load.

    Attributes:
        measure: what each connection does, one after the other; see `systems/system.py`.
        is_shared: whether all connections use the same object.
        listeners: how many more connections must have what was told before a call ends.
        round_trip_ms: from one server to another and back.
    """

    section: str
    title: str
    measure: str
    connections: int
    readings: tuple[Reading, ...]
    is_shared: bool = False
    listeners: int = 0
    round_trip_ms: float = 0

    @property
    def load(self) -> Hashable:
        """Is the same for cases of different sections that need to be measured only once."""
        return self.measure, self.connections, self.is_shared, self.listeners, self.round_trip_ms


def distance_title(round_trip_ms: float, title: str) -> str:
    """Return the title of something that is measured at a distance."""
    return f"{round_trip_ms:g} ms apart: {title}"


def sets_from(connections: int) -> str:
    """Return the title of the sets in `zones`."""
    return f"sets of 256 B, {connections} connection{'s' * (connections > 1)}"


def _in_zones(round_trip_ms: float) -> Iterator[Case]:
    both = (THROUGHPUT[0], *LATENCY)
    for title, measure, connections, readings in (
        *((sets_from(count), "set", count, both) for count in ZONES_CONNECTIONS),
        ("linearizable gets, 100 connections", "get", 100, both),
        ("lock acquire and release, 1 client", "lock", 1, LATENCY[:1]),
        ("longest pause of a writer after SIGKILL of the leader", "failover", 1, (("", "ms", _longest),)),
    ):
        yield Case(
            section="zones",
            title=distance_title(round_trip_ms, title),
            measure=measure,
            connections=connections,
            readings=readings,
            round_trip_ms=round_trip_ms,
        )


# The failover is the last load on its cluster.
CASES: Final = (
    Case(
        section="sets",
        title="sets of 256 B, 100 connections",
        measure="set",
        connections=100,
        readings=THROUGHPUT,
    ),
    Case(
        section="latency",
        title="set of 256 B, 1 connection",
        measure="set",
        connections=1,
        readings=LATENCY,
    ),
    Case(
        section="reads",
        title="linearizable gets, 100 connections",
        measure="get",
        connections=100,
        readings=THROUGHPUT,
    ),
    Case(
        section="locks",
        title="lock acquire and release, 1 client",
        measure="lock",
        connections=1,
        readings=LATENCY[:1],
    ),
    Case(
        section="connections",
        title="sets of 256 B, 10 connections",
        measure="set",
        connections=10,
        readings=THROUGHPUT[:1],
    ),
    Case(
        section="connections",
        title="sets of 256 B, 1,000 connections",
        measure="set",
        connections=1000,
        readings=THROUGHPUT,
    ),
    Case(
        section="contention",
        title="one lock, acquired and released by 10 clients",
        measure="lock",
        connections=10,
        readings=THROUGHPUT,
        is_shared=True,
    ),
    Case(
        section="contention",
        title="one number, read and changed by 10 clients with compare-and-set",
        measure="update",
        connections=10,
        readings=THROUGHPUT,
        is_shared=True,
    ),
    Case(
        section="queues",
        title="put and get of an item, 10 queues",
        measure="queue",
        connections=10,
        readings=THROUGHPUT[:1],
    ),
    Case(
        section="queues",
        title="put, claim and acknowledgement of an item, 10 queues",
        measure="claim",
        connections=10,
        readings=THROUGHPUT[:1],
    ),
    Case(
        section="news",
        title="a set until a watcher knows",
        measure="watch",
        connections=1,
        listeners=1,
        readings=LATENCY,
    ),
    *(
        Case(
            section="news",
            title=f"a message to {listeners} subscriber{'s' * (listeners > 1)}, until all have it",
            measure="publish",
            connections=1,
            listeners=listeners,
            readings=LATENCY,
        )
        for listeners in (1, 10, 100)
    ),
    *(case for round_trip_ms in ROUND_TRIPS_MS for case in _in_zones(round_trip_ms)),
)
