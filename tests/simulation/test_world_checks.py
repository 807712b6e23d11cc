"""Whole-run checks: each deliberately violated invariant is reported under its own name."""

import gc
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from raftcoord import aio
from raftcoord.client.net.standby import StandbyConnections
from raftcoord.machine import Machine, SessionView
from raftcoord.protocol.errors import NotHolder
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import ExpireSessions
from raftcoord.server.api.control import Control
from raftcoord.server.frontend import Frontend
from raftcoord.server.leader.session_expiry import SessionEntry
from raftcoord.server.net.connection import Connection
from raftcoord.server.replica import ReplicaServer
from raftcoord.storage.errors import FatalError
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.segment import HEADER_BYTES
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.testing.raft_checks.read_index import (
    ExpiryCheckingBatcher,
    QuorumConfirmations,
    WatchedConnection,
)
from raftcoord.testing.world.faulty_disk import FaultyDisk
from raftcoord.testing.world.violation import Violation
from simulator import checked_world
from simulator.checked_host import CheckedHost
from simulator.checked_world import CheckedWorld
from simulator.client_objects import BelievedGrant
from simulator.clients import ClientHost
from simulator.faults import corruption, damage
from simulator.faults.bit_rot import BitFlip, Corruption
from simulator.faults.disaster_recovery import RecoveryWorld
from simulator.scenarios.scenario import Scenario
from simulator.simulation import simulate
from tests.simulation.small_scenarios import after_run, calling, fault, open_world, scenario

pytestmark = pytest.mark.slow

SLOW: dict[str, int] = {"election_timeout_ms": 3000, "heartbeat_ms": 500}  # makes waiting cheap


def _broken(one: Scenario, invariant: str) -> str:
    violation = simulate(one).violation
    assert violation is not None
    assert violation.invariant == invariant, violation
    return violation.text


def test_checker_detects_unexpected_replica_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    async def start(server: ReplicaServer) -> None:
        raise FatalError("cannot go on")

    monkeypatch.setattr(ReplicaServer, "start", start)
    assert "r1 stopped: FatalError: cannot go on" in _broken(scenario(), "no needless stop")


@pytest.mark.parametrize("fails", [False, True])
def test_simulation_leaks_no_world_objects(fails: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def start(server: ReplicaServer) -> None:
        raise FatalError("cannot go on")

    if fails:
        monkeypatch.setattr(ReplicaServer, "start", start)
    before = {id(each) for each in gc.get_objects()}
    result = simulate(scenario())
    assert (result.violation is not None) == fails
    kinds = CheckedWorld | CheckedHost | ClientHost
    left = [each for each in gc.get_objects() if issubclass(type(each), kinds)]  # `isinstance` wakes proxies
    assert [each for each in left if id(each) not in before] == []


def test_checker_allows_replica_stop_after_injected_disk_failure() -> None:
    one = scenario(fault("fail_disk", moment="journal_sync"))
    assert after_run(one, lambda world: sum(host.self_stop_count for host in world.replicas.values())) == 1


def test_checker_detects_replica_serving_with_unnoticed_corruption(monkeypatch: pytest.MonkeyPatch) -> None:
    unnoticed = BitFlip("/data/unnoticed", 0, 0, 1, 0, b"\0")

    def draw_damage(disk: FaultyDisk, *_: Any, **__: Any) -> list[BitFlip]:
        disk.put_file(unnoticed.path, bytes(1))
        return [unnoticed]

    assert simulate(scenario(fault("rot"))).event_counts["healed: same id"] == 1
    monkeypatch.setattr(corruption, "draw_damage", draw_damage)
    assert "is serving despite" in _broken(scenario(fault("rot", last_ms=900)), "corruption is refused")


LOST_LOG: dict[str, Any] = {"what": "end", "how": "zeros", "with_synced": True, "clean": True}


def test_checker_allows_a_lost_log_before_the_replica_has_joined() -> None:
    outage, add = fault("crash_many", "all", last_ms=1500), fault("members", at_ms=310, action="add")
    result = simulate(
        scenario(outage, add, fault("rot", "r4", at_ms=600, **LOST_LOG), spares=1, heal_ms=2000)
    )
    assert (result.violation, result.event_counts["rot: zeros"]) == (None, 1)


def test_checker_detects_a_member_that_serves_with_a_lost_log(monkeypatch: pytest.MonkeyPatch) -> None:
    read = SyncedMark.read
    monkeypatch.setattr(SyncedMark, "read", lambda mark, **_: read(mark))
    one = scenario(fault("rot", "follower", **{**LOST_LOG, "how": "cut"}))
    assert "is serving despite" in _broken(one, "corruption is refused")


@pytest.mark.parametrize("place", ["the batches of a full segment", "the header of the spare"])
def test_scrubber_heals_zeroed_blocks_in_simulation(place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def draw_damage(disk: FaultyDisk, *_: Any, **__: Any) -> list[Corruption]:
        first, *_others, last = sorted(path for path in disk.files if path.endswith(".log"))
        path, start = (last, 0) if "spare" in place else (first, HEADER_BYTES)
        assert any(disk.files[path].current[HEADER_BYTES:]) == ("spare" not in place)
        return damage._overwrite(disk, path, start, bytes(HEADER_BYTES))

    monkeypatch.setattr(corruption, "draw_damage", draw_damage)
    rot = fault("rot", "follower", at_ms=900, how="zeros", live=True)
    calls = replace(calling(*[("set", "v1")] * 22, segment_bytes=8192, scrub_every_ms=200), faults=(rot,))
    result = simulate(calls if "spare" in place else replace(calls, clients=calls.clients * 3))
    assert (result.violation, result.event_counts["healed: same id"]) == (None, 1)


def test_injected_disk_fault_does_not_excuse_unrelated_error(monkeypatch: pytest.MonkeyPatch) -> None:
    fail = Journal._fail
    monkeypatch.setattr(Journal, "_fail", lambda journal, *what: fail(journal, *what[:2], OSError("other")))
    assert "other" in _broken(scenario(fault("fail_disk", moment="journal_sync")), "no needless stop")


def test_simulation_ends_cleanly_when_corruption_leaves_too_few_voters() -> None:
    """One disk is damaged unnoticed, another voter is removed, and the damaged replica restarts."""
    rot = fault("rot", "r1", what="header", how="zeros", live=True)
    remove = fault("members", "r3", at_ms=400, action="remove")
    result = simulate(scenario(rot, remove, fault("crash", "r1", at_ms=900), spares=1))
    assert (result.violation, result.event_counts["quorum lost: too few voters"]) == (None, 1)


def test_checker_accepts_corruption_in_superseded_segment() -> None:
    """A running replica rewrites its log, and crashes before it deletes the corrupt segment."""
    rot = fault("rot", "r2", at_ms=100, last_ms=3000, live=True, what="journal")
    crash = fault("crash_at", "r2", at_ms=150, last_ms=50, moment="segment_remove")
    result = simulate(scenario(rot, crash, seed=2, rounds=3, heal_ms=5000, scrub_every_ms=200))
    assert result.violation is None
    assert result.event_counts["crash_at segment_remove"] == result.event_counts["healed: same id"] == 1


def test_checker_detects_client_claiming_lock_without_grant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ClientHost, "believed_grants", lambda client: [BelievedGrant("lock 'l1'", 1)])
    assert "believes it holds lock 'l1' with fence=1" in _broken(scenario(), "one holder")
    assert simulate(scenario(fair_clocks=False)).violation is None


def test_checker_detects_keepalive_acknowledged_without_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    one = scenario(fault("partition", shape="isolate"), rounds=3, heal_ms=3000)
    assert simulate(one).violation is None
    monkeypatch.setattr(Control, "_handle_keep_alive", Control._finish_keep_alive)
    assert "responds to request -" in _broken(one, "read index confirmation")


def test_checker_detects_unaccounted_partial_frame_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    receive = WatchedConnection.data_received

    def in_two_parts(connection: WatchedConnection, data: bytes) -> None:
        receive(connection, data[:3])
        receive(connection, data[3:])

    monkeypatch.setattr(WatchedConnection, "data_received", in_two_parts)
    assert simulate(scenario()).violation is None
    monkeypatch.setattr(Connection, "_account_buffer", lambda connection: None)
    _broken(scenario(), "memory is counted")


def test_checker_detects_session_expired_before_ttl() -> None:
    confirmations = QuorumConfirmations("r1", 3)
    confirmations.is_watching, confirmations.last_heard_at[7] = True, 0.0
    entries = {7: SessionEntry(SessionView(7, 2000, "client", b"nonce"), 0.0)}
    batcher = SimpleNamespace(submit=lambda *_, **__: True)
    expiry = ExpiryCheckingBatcher(
        batcher, entries, lambda: 1.9, confirmations, lambda check, *values: check(*values)
    )
    with pytest.raises(Violation, match="no early session expiry"):
        expiry.submit(print, Command(0, 0, 0, ExpireSessions([7])))


def test_checker_detects_failed_release_of_held_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    async def release(lock: aio.Lock) -> None:
        raise NotHolder("no")

    monkeypatch.setattr(aio.Lock, "release", release)
    _broken(scenario(**SLOW), "locks")


def test_checker_detects_unexplained_call_error(monkeypatch: pytest.MonkeyPatch) -> None:
    async def add(variable: aio.Variable, number: int) -> int:
        raise NotHolder("no")

    monkeypatch.setattr(aio.Variable, "add", add)
    _broken(scenario(), "no call is refused without reason")


def test_liveness_checker_detects_unfinished_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ClientHost, "start", lambda client: None)
    assert "are not done" in _broken(scenario(**SLOW), "liveness")


def test_liveness_checker_detects_replica_that_never_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    start = CheckedHost.start

    def start_once(host: CheckedHost) -> None:
        if host.incarnation == 0:
            start(host)

    monkeypatch.setattr(CheckedHost, "start", start_once)
    text = _broken(scenario(fault("crash", "r3"), **SLOW), "liveness")
    assert "<CheckedHost r3#1 None> None" in text
    assert "<CheckedHost r1#1 None> None" not in text


def test_liveness_deadline_extends_while_snapshot_transfer_progresses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def views(one: CheckedWorld) -> dict[str, Any]:
        return {"r3": SimpleNamespace(received=(7, min(int(100 * one.scheduler.now), 300)))}

    monkeypatch.setattr(CheckedWorld, "_views", views)
    with open_world(scenario(clients=0)) as one:
        one._wait_until(lambda: one.scheduler.now > 3.5, 1.0, lambda: "")
        with pytest.raises(Violation, match="after 1 s without faults: no more came"):
            one._wait_until(lambda: False, 1.0, lambda: "no more came")


def test_liveness_checker_detects_failed_final_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    start = CheckedHost.start

    def start_once(host: CheckedHost) -> None:
        if host.incarnation == 0:
            start(host)

    monkeypatch.setattr(CheckedHost, "start", start_once)
    assert "<CheckedHost r1#1 None> None" in _broken(scenario(**SLOW), "liveness")


def test_checker_detects_waiters_left_by_ended_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    counts = Machine.counts
    monkeypatch.setattr(Machine, "counts", lambda machine: {**counts(machine), "waiters": 1})
    assert "r1 still has {'waiters': 1}" in _broken(scenario(), "nothing is left of ended clients")


def test_checker_detects_different_final_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = iter(range(100))

    def begin_snapshot(machine: Machine) -> Iterator[bytes]:
        yield b"%d" % next(numbers)

    monkeypatch.setattr(Machine, "begin_snapshot", begin_snapshot)
    _broken(scenario(), "same log, same state")


def test_checker_detects_unhandled_client_exception(monkeypatch: pytest.MonkeyPatch) -> None:
    async def get(variable: aio.Variable, timeout: float | None) -> None:
        raise KeyError("bug")

    monkeypatch.setattr(aio.Variable, "get_versioned", get)
    assert "KeyError('bug')" in _broken(scenario(**SLOW), "no unhandled exception")


@pytest.mark.parametrize(
    ("owner", "method"),
    [(StandbyConnections, "_is_urgent"), (SessionEntry, "__init__"), (Frontend, "_keep_house")],
)
def test_checker_detects_exception_that_background_work_survives(
    owner: type, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_once(*arguments: object) -> None:
        monkeypatch.undo()
        raise KeyError("bug")

    monkeypatch.setattr(owner, method, fail_once)
    assert "KeyError('bug')" in _broken(scenario(), "no unhandled exception")


def test_simulation_exceeding_step_limit_reports_progress_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.testing.world.scheduler.STEPS_MAX", 500)
    _broken(scenario(), "progress")


def test_checker_detects_ineffective_crash_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CheckedHost, "crash", lambda host, *, power, down_s: None)
    _broken(scenario(fault("rot")), "simulation")


def test_liveness_checker_flags_only_timeouts_of_client_default_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checked_world, "RESPONSE_DEADLINE_S", -100.0)
    far = {"latency_ms": 70, "election_timeout_ms": 1500, "heartbeat_ms": 300}
    calls = [(kind, name) for kind, name in (("update", "n1"), ("set", "v1")) for _ in range(8)]
    one = calling(*calls, **far)
    patient = msgspec.structs.replace(one.clients[0], ttl_ms=5000)  # a shorter TTL would expire mid-run
    one = msgspec.structs.replace(one, clients=(patient,))
    assert simulate(one).violation is None  # the updates get only half a second, which is too short
    plan = msgspec.structs.replace(patient, timeout_ms=150)
    text = _broken(msgspec.structs.replace(one, clients=(plan,)), "liveness")
    assert "timed out on <Call variable_" in text


@pytest.mark.parametrize("is_serving", [False, True], ids=["none", "all"])
def test_checker_detects_wrong_number_of_clusters_after_recovery(
    is_serving: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RecoveryWorld, "_serving", lambda world: list(world.replicas) if is_serving else [])
    _broken(calling(("set", "v1"), has_recovery=True), "one cluster serves")
