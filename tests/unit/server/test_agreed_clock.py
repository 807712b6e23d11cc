"""The agreed wall clock, and what the timekeeper's records do to delays and TTLs."""

import random
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.queue.operations import Items, Put
from raftcoord.objects.variable.operations import Get, Set
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import OpenSession
from raftcoord.server.health.agreed_clock import SAMPLE_TTL_S, SKEW_LIMIT_MS, AgreedClock
from raftcoord.server.health.reports import Report
from raftcoord.server.leader.timekeeper import CONFIRM_TIMEOUT_S, Timekeeper
from tests.support.machine_harness import entry

BEGIN_MS, HOUR_MS = 1_790_000_000_000, 3_600_000
NAME = b"\xa1q"
VOTERS = ("r1", "r2", "r3")
FIVE_VOTERS = (*VOTERS, "r4", "r5")


class Leader:
    """Replica r1, with stand-ins for its clocks, its reports and a batcher that applies at once."""

    is_leading = True
    leader_term = 1

    def __init__(self, version: int = 5, voters: tuple[str, ...] = VOTERS) -> None:
        self.voters = voters
        self.reported_ms = 0
        self.elapsed_ms = self.cluster_ms = self.off_ms = self.sequence = 0
        self.peers: dict[str, Report] = {}
        self.machine = Machine(KINDS)
        stand_in: Any = self
        self.agreed = AgreedClock(
            engine=stand_in,
            reports=stand_in,
            clock=self,
            wall_clock_ms=lambda: self.true_ms + self.off_ms,
            logged_ms=lambda: self.machine.epoch_ms + self.cluster_ms,
        )
        self.timekeeper = Timekeeper(
            machine=self.machine, batcher=stand_in, clock=self, agreed_clock=self.agreed
        )
        self.apply(Command(0, 0, 0, RaiseVersion(version, "")))
        self.session = self.apply(Command(0, 0, 0, OpenSession(b"n" * 16, 10_000, "c")))[1]
        self.hear(*[0] * (len(voters) - 1))
        self.timekeeper.promote()
        self.forget_clocks()

    @property
    def true_ms(self) -> int:
        return BEGIN_MS + self.elapsed_ms

    def now(self) -> float:
        return self.elapsed_ms / 1000

    def now_ms(self) -> int:
        return self.cluster_ms

    def status(self) -> Any:
        return SimpleNamespace(members=lambda voters: self.voters)

    def update(self, wall_ms: int) -> None:
        self.reported_ms = wall_ms

    def of_peers(self) -> dict[str, Report]:
        return self.peers

    def submit(self, on_result: Any, command: Command[Any], *, bounded: bool) -> bool:
        on_result(0, *self.apply(command))
        return False  # nothing remains in flight

    def apply(self, command: Command[Any]) -> Any:
        return self.machine.apply_entry(entry(self.cluster_ms, command)).results[0]

    def send(self, operation: Any) -> Any:
        self.sequence += 1
        return self.apply(Command(self.session, self.sequence, 0, operation))

    def hear(self, *offsets_ms: int) -> None:
        """Receive reports from r2, r3 and so on, whose clocks are off by these amounts."""
        self.peers = {
            f"r{n}": Report(wall_ms=self.true_ms + off_ms) for n, off_ms in enumerate(offsets_ms, 2)
        }
        self.agreed.poll()

    def forget_clocks(self) -> None:
        """Lose the peers' reports, as another leader would not have them."""
        self.peers = {}
        self.agreed._samples.clear()

    def outage(self, length_ms: int, peers_ms: tuple[int, ...] = (0, 0)) -> None:
        """Start a new term after this long, with reports from peers whose clocks are off by `peers_ms`."""
        self.timekeeper.demote()
        self.elapsed_ms += length_ms
        self.forget_clocks()
        self.hear(*peers_ms)
        self.timekeeper.promote()

    def due_in_ms(self) -> list[int | None]:
        self.machine.apply(self.cluster_ms, [])
        result: Any = self.machine.query(Items(NAME, 100))
        return [item.due_in_ms for item in result[1][1]]


@pytest.mark.parametrize(
    ("own_ms", "peers_ms", "expected_ms"),
    [
        (HOUR_MS, (), HOUR_MS),
        (2000, (0, 0), 2000),
        (HOUR_MS, (0, 0), 0),
        (-HOUR_MS, (0, 0), 0),
        (0, (0, HOUR_MS), 0),
        (HOUR_MS, (0,), 0),
        (0, (-HOUR_MS,), 0),
        (HOUR_MS, (HOUR_MS,), HOUR_MS),
    ],
)
def test_agreed_clock_follows_majority_and_log_breaks_ties(
    own_ms: int, peers_ms: tuple[int, ...], expected_ms: int
) -> None:
    leader = Leader()
    leader.off_ms = own_ms
    leader.hear(*peers_ms)
    assert leader.agreed.now_ms() - leader.true_ms == expected_ms


@pytest.mark.parametrize("sign", [1, -1])
def test_each_clock_skew_is_corrected_and_logged_once(sign: int, caplog: pytest.LogCaptureFixture) -> None:
    leader = Leader()
    leader.hear(0, 0)
    for count in (1, 2):
        leader.off_ms = sign * (SKEW_LIMIT_MS - 1)
        assert leader.agreed.now_ms() == leader.true_ms + leader.off_ms
        leader.off_ms = sign * SKEW_LIMIT_MS
        assert [leader.agreed.now_ms() for _ in range(2)] == [leader.true_ms] * 2
        logged = [text.partition(":")[0] for text in caplog.messages]
        assert logged == [f"clock_differs off_ms={leader.off_ms}"] * count


def test_peer_clock_sample_is_extrapolated_until_its_ttl_expires() -> None:
    leader = Leader()
    leader.off_ms = HOUR_MS
    leader.hear(0, 0)
    leader.elapsed_ms += 30_000
    leader.hear()
    assert leader.agreed.now_ms() == leader.true_ms
    leader.elapsed_ms += round(1000 * SAMPLE_TTL_S)
    assert leader.agreed.now_ms() == leader.true_ms + HOUR_MS


def test_agreed_clock_does_not_treat_old_reports_as_fresh() -> None:
    leader = Leader()
    leader.hear(0, 0)
    leader.elapsed_ms += HOUR_MS
    for _ in range(2):
        leader.agreed.poll()
    assert leader.agreed.now_ms() == leader.true_ms
    assert not leader.agreed.is_confirmed()


def test_new_leader_waits_briefly_for_quorum_of_clock_reports() -> None:
    leader = Leader()
    leader.hear(HOUR_MS)
    assert not leader.timekeeper.prepare()
    leader.elapsed_ms += round(1000 * CONFIRM_TIMEOUT_S)
    assert leader.timekeeper.prepare()
    leader.timekeeper.demote()
    assert not leader.timekeeper.prepare(), "each term waits again"
    leader.hear(HOUR_MS, 0)
    assert leader.timekeeper.prepare()
    leader.timekeeper.promote()
    assert leader.timekeeper.is_at_rest


def test_leadership_loss_cancels_wait_for_clock_reports() -> None:
    leader = Leader()
    assert not leader.timekeeper.prepare()
    assert leader.timekeeper.is_waiting
    leader.timekeeper.demote()
    assert not leader.timekeeper.is_waiting, "the frontend would start the leader's services on a follower"


@pytest.mark.parametrize("peers_ms", [(HOUR_MS, 0, 0, 0), (HOUR_MS, 0)])
def test_agreed_clock_ignores_two_fast_clocks_of_five(peers_ms: tuple[int, ...]) -> None:
    leader = Leader(voters=FIVE_VOTERS)
    leader.off_ms = HOUR_MS
    leader.hear(*peers_ms)
    assert leader.agreed.now_ms() == leader.true_ms


def test_agreed_clock_ignores_learner_clocks() -> None:
    leader = Leader()
    leader.off_ms = HOUR_MS
    leader.hear(0)
    leader.peers |= {name: Report(wall_ms=leader.true_ms + HOUR_MS) for name in ("r4", "r5")}
    leader.agreed.poll()
    assert not leader.agreed.is_confirmed()
    assert leader.agreed.now_ms() == leader.true_ms
    assert leader.agreed.bounds_ms() == (leader.true_ms, leader.true_ms + HOUR_MS)


def test_follower_sends_fresh_clock_report_to_new_leader() -> None:
    replica = Leader()
    replica.elapsed_ms += 900
    replica.agreed.poll()
    assert replica.reported_ms == BEGIN_MS
    replica.leader_term += 1
    replica.agreed.poll()
    assert replica.reported_ms == BEGIN_MS + 900


@pytest.mark.parametrize(
    ("version", "expected"), [(3, [5000, 2 * HOUR_MS]), (4, [None, HOUR_MS]), (5, [None, HOUR_MS])]
)
def test_cluster_outage_counts_toward_queue_delays_but_not_ttls(
    version: int, expected: list[int | None]
) -> None:
    leader = Leader(version)
    for delay_ms in (5000, 2 * HOUR_MS):
        leader.send(Put(NAME, [b"\x01"], delay_ms=delay_ms))
    leader.send(Set(NAME, b"\x01", ttl_ms=5000))
    leader.outage(HOUR_MS)
    leader.machine.restore(list(leader.machine.begin_snapshot()))
    assert leader.due_in_ms() == expected
    assert leader.send(Get(NAME, wait=False))[0] == Code.OK


def test_queue_delay_set_after_outage_runs_full_length() -> None:
    leader = Leader()
    leader.outage(HOUR_MS)
    leader.send(Put(NAME, [b"\x01"], delay_ms=5000))
    assert leader.machine.next_deadline_ms() == 5000
    assert leader.due_in_ms() == [5000]


@pytest.mark.parametrize("step_ms", [HOUR_MS, -HOUR_MS])
def test_wall_clock_step_during_term_does_not_change_queue_delay(step_ms: int) -> None:
    leader = Leader()
    leader.send(Put(NAME, [b"\x01"], delay_ms=5000))
    leader.off_ms = step_ms
    leader.hear(step_ms, step_ms)
    leader.timekeeper.poll()
    leader.outage(1000, (step_ms, step_ms))
    assert leader.due_in_ms() == [4000]


@pytest.mark.parametrize("version", [4, 5])
def test_leader_clock_skew_does_not_shorten_queue_delay(version: int) -> None:
    leader = Leader(version)
    leader.send(Put(NAME, [b"\x01"], delay_ms=60_000))
    for leader.off_ms in (3000, 0, -3000) * 5:
        leader.outage(0)
        leader.timekeeper.poll()
    assert leader.due_in_ms() == [60_000]


@pytest.mark.parametrize("version", [4, 5])
def test_late_clock_reports_do_not_shorten_queue_delay(version: int) -> None:
    leader = Leader(version)
    leader.send(Put(NAME, [b"\x01"], delay_ms=60_000))
    for _ in range(5):
        leader.hear(-3000, -3000)
        leader.timekeeper.poll()
        leader.outage(0)
    assert leader.due_in_ms() == [60_000]


@pytest.mark.parametrize("peers_ms", [(-HOUR_MS,), ()], ids=["a slow clock", "no report"])
def test_unmeasured_outage_does_not_shorten_later_queue_delay(peers_ms: tuple[int, ...]) -> None:
    leader = Leader()
    leader.outage(HOUR_MS, peers_ms)
    leader.send(Put(NAME, [b"\x01"], delay_ms=60_000))
    leader.timekeeper.poll()
    leader.machine.restore(list(leader.machine.begin_snapshot()))
    leader.outage(0)
    assert leader.due_in_ms() == [60_000]


@pytest.mark.parametrize("peers_ms", [(HOUR_MS,), (-HOUR_MS,), (2**63,), ()])
def test_outage_counts_fully_toward_queue_delay_after_clock_tie_resolves(peers_ms: tuple[int, ...]) -> None:
    leader = Leader()
    leader.outage(HOUR_MS, peers_ms)
    leader.send(Put(NAME, [b"\x01"], delay_ms=60_000))
    leader.hear(*peers_ms or (0,), 0)
    leader.timekeeper.poll()
    leader.outage(20_000)
    assert leader.due_in_ms() == [40_000]


@pytest.mark.parametrize("voters", [VOTERS, FIVE_VOTERS[:4], FIVE_VOTERS])
@pytest.mark.parametrize("seed", range(10))
def test_minority_of_wrong_clocks_never_shortens_queue_delay(voters: tuple[str, ...], seed: int) -> None:
    """In each step, any minority of the clocks is off by any amount, and any of them may be unreachable."""
    leader, rng = Leader(voters=voters), random.Random(seed)
    due_ms = []
    for _ in range(40):
        offsets_ms = [0] * len(voters)
        for index in rng.sample(range(len(voters)), (len(voters) - 1) // 2):
            offsets_ms[index] = rng.choice((-1, 1)) * rng.choice((0, 400, 3000, 8000, 20_000, HOUR_MS))
        leader.off_ms, *peers_ms = offsets_ms[: rng.randint(1, len(voters))]
        if rng.random() < 0.6:
            leader.outage(rng.choice((0, 700, 9000, HOUR_MS)), tuple(peers_ms))
        else:
            leader.forget_clocks()
            leader.hear(*peers_ms)
            leader.timekeeper.poll()
        leader.send(Put(NAME, [b"\x01"], delay_ms=100 * HOUR_MS))
        due_ms.append(leader.true_ms + 100 * HOUR_MS)
        for due_in_ms, expected_ms in zip(leader.due_in_ms(), due_ms, strict=True):
            assert leader.true_ms + (due_in_ms or 0) >= expected_ms


@pytest.mark.parametrize("peers_ms", [(0, 0), (400, 700), ()])
def test_timekeeper_proposes_nothing_while_clocks_are_steady(peers_ms: tuple[int, ...]) -> None:
    leader = Leader()
    leader.hear(*peers_ms)
    with mock.patch.object(leader, "submit") as submit:
        leader.timekeeper.poll()
    submit.assert_not_called()


def test_clock_quorum_uses_current_voter_set() -> None:
    leader = Leader()
    leader.hear(0)
    leader.voters = FIVE_VOTERS
    assert not leader.timekeeper.prepare()
