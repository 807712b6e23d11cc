"""The agreed wall clock, and what the timekeeper's records do to delays and TTLs."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.queue.operations import Items, Put
from raftcoord.objects.variable.operations import Get, Set
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import OpenSession
from raftcoord.server.health.agreed_clock import SAMPLE_TTL_S, AgreedClock
from raftcoord.server.health.reports import Report
from raftcoord.server.leader.timekeeper import CONFIRM_TIMEOUT_S, Timekeeper

BEGIN_MS, HOUR_MS = 1_790_000_000_000, 3_600_000
NAME = b"\xa1q"
VOTERS = ("r1", "r2", "r3")


class Leader:
    """Replica r1, with stand-ins for its clocks, its reports and a batcher that applies at once."""

    is_leading = True

    def __init__(self, version: int = 4) -> None:
        self.elapsed_ms = self.cluster_ms = self.off_ms = self.sequence = 0
        self.peers: dict[str, Report] = {}
        self.machine = Machine(KINDS)
        stand_in: Any = self
        self.agreed = AgreedClock(
            reports=stand_in,
            clock=self,
            wall_clock_ms=lambda: self.true_ms + self.off_ms,
            logged_ms=lambda: self.machine.epoch_ms + self.cluster_ms,
        )
        self.timekeeper = Timekeeper(
            engine=stand_in, machine=self.machine, batcher=stand_in, clock=self, agreed_clock=self.agreed
        )
        self.apply(Command(0, 0, 0, RaiseVersion(version, "")))
        self.session = self.apply(Command(0, 0, 0, OpenSession(b"n" * 16, 10_000, "c")))[1]
        self.timekeeper.promote()

    @property
    def true_ms(self) -> int:
        return BEGIN_MS + self.elapsed_ms

    def now(self) -> float:
        return self.elapsed_ms / 1000

    def now_ms(self) -> int:
        return self.cluster_ms

    def status(self) -> Any:
        return SimpleNamespace(members=lambda voters: VOTERS)

    def update(self, **fields: Any) -> None:
        """Discard this replica's report."""

    def of_peers(self) -> dict[str, Report]:
        return self.peers

    def submit(self, on_result: Any, command: Command[Any], *, bounded: bool) -> bool:
        on_result(0, *self.apply(command))
        return False  # nothing remains in flight

    def apply(self, command: Command[Any]) -> Any:
        return self.machine.apply(self.cluster_ms, [command]).results[0]

    def send(self, operation: Any) -> Any:
        self.sequence += 1
        return self.apply(Command(self.session, self.sequence, 0, operation))

    def hear(self, *offsets_ms: int) -> None:
        """Receive reports from r2, r3 and so on, whose clocks are off by these amounts."""
        self.peers = {
            f"r{n}": Report(wall_ms=self.true_ms + off_ms) for n, off_ms in enumerate(offsets_ms, 2)
        }
        self.agreed.poll()

    def outage(self, length_ms: int) -> None:
        self.timekeeper.demote()
        self.elapsed_ms += length_ms
        self.timekeeper.promote()

    def due_in_ms(self) -> list[int | None]:
        self.machine.apply(self.cluster_ms, [])
        result: Any = self.machine.query(Items(NAME, 10))
        return [item.due_in_ms for item in result[1][1]]


@pytest.mark.parametrize(
    ("own_ms", "peers_ms", "expected_ms"),
    [
        (HOUR_MS, (), HOUR_MS),
        (2000, (0, 0), 2000),
        (HOUR_MS, (0, 0), 0),
        (-HOUR_MS, (0, 0), 0),
        (0, (0, HOUR_MS), 0),
        (HOUR_MS, (HOUR_MS, 0, 0, 0), 0),
        (HOUR_MS, (0,), 0),
        (0, (-HOUR_MS,), 0),
        (HOUR_MS, (HOUR_MS,), HOUR_MS),
    ],
)
def test_the_majority_of_clocks_decides_and_the_log_breaks_ties(
    own_ms: int, peers_ms: tuple[int, ...], expected_ms: int
) -> None:
    leader = Leader()
    leader.off_ms = own_ms
    leader.hear(*peers_ms)
    assert leader.agreed.now_ms() - leader.true_ms == expected_ms


def test_a_report_is_extrapolated_and_outlives_its_connection_for_a_while() -> None:
    leader = Leader()
    leader.off_ms = HOUR_MS
    leader.hear(0, 0)
    leader.elapsed_ms += 30_000
    leader.hear()
    assert leader.agreed.now_ms() == leader.true_ms
    leader.elapsed_ms += round(1000 * SAMPLE_TTL_S)
    assert leader.agreed.now_ms() == leader.true_ms + HOUR_MS


def test_reports_from_an_earlier_term_never_look_new() -> None:
    leader = Leader()
    leader.hear(0, 0)
    leader.elapsed_ms += HOUR_MS
    for _ in range(2):
        leader.agreed.poll()
    assert leader.agreed.now_ms() == leader.true_ms
    assert not leader.agreed.is_confirmed(VOTERS)


def test_a_term_waits_briefly_for_a_quorum_of_clocks() -> None:
    leader = Leader()
    leader.hear(HOUR_MS)
    assert not leader.timekeeper.prepare()
    leader.elapsed_ms += round(1000 * CONFIRM_TIMEOUT_S)
    assert leader.timekeeper.prepare()
    leader.timekeeper.demote()
    leader.hear(HOUR_MS, 0)
    assert leader.timekeeper.prepare()


def test_a_term_does_not_wait_for_a_release_that_reports_no_clock() -> None:
    leader = Leader()
    leader.peers = {"r2": Report(release="0.3.0")}
    assert leader.timekeeper.prepare()


@pytest.mark.parametrize(("version", "expected"), [(3, [5000, 2 * HOUR_MS]), (4, [None, HOUR_MS])])
def test_an_outage_shortens_delays_but_no_ttl(version: int, expected: list[int | None]) -> None:
    leader = Leader(version)
    for delay_ms in (5000, 2 * HOUR_MS):
        leader.send(Put(NAME, [b"\x01"], delay_ms=delay_ms))
    leader.send(Set(NAME, b"\x01", ttl_ms=5000))
    leader.outage(HOUR_MS)
    leader.machine.restore(list(leader.machine.begin_snapshot()))
    assert leader.due_in_ms() == expected
    assert leader.send(Get(NAME, wait=False))[0] == Code.OK


def test_a_delay_that_starts_after_an_outage_has_its_full_length() -> None:
    leader = Leader()
    leader.outage(HOUR_MS)
    leader.send(Put(NAME, [b"\x01"], delay_ms=5000))
    assert leader.machine.next_deadline_ms() == 5000
    assert leader.due_in_ms() == [5000]


@pytest.mark.parametrize("step_ms", [HOUR_MS, -HOUR_MS])
def test_a_clock_that_is_set_during_a_term_changes_no_delay(step_ms: int) -> None:
    leader = Leader()
    leader.send(Put(NAME, [b"\x01"], delay_ms=5000))
    leader.off_ms = step_ms
    leader.timekeeper.poll()
    leader.outage(1000)
    assert leader.due_in_ms() == [4000]


def test_skew_between_leaders_does_not_accumulate() -> None:
    leader = Leader()
    leader.send(Put(NAME, [b"\x01"], delay_ms=60_000))
    for leader.off_ms in (3000, 0) * 5:
        leader.outage(0)
        leader.timekeeper.poll()
    assert leader.due_in_ms() == [57_000]
