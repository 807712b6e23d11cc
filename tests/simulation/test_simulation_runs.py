"""Complete runs pass, are deterministic, and survive every kind of fault."""

import gc
import logging
import re
import sys
from typing import Any

import pytest

from simulator.checked_world import CheckedWorld
from simulator.clients import ClientHost
from simulator.faults.failpoints import FAILPOINTS
from simulator.faults.nemesis import FAULTS, MESSAGE_MOMENTS
from simulator.kinds import CALLS
from simulator.records import Outcome
from simulator.scenarios.generate import generate
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Settings, Step
from simulator.simulation import Result, simulate
from simulator.trace import KEPT_LINES, Trace
from tests.simulation.broken import VARIANTS
from tests.simulation.small_scenarios import after_run, fault, scenario

COMPACTING: dict[str, Any] = {
    "snapshot_log_entries": 8,
    "trailing_log_bytes": 0,
    "segment_bytes": 8192,
    "snapshot_chunk_bytes": 100,
}


def _held(one: Scenario) -> Result:
    """Run a scenario and assert that no invariant is violated."""
    result = simulate(one)
    if result.violation is not None:
        raise result.violation
    return result


class TestWithoutFaults:
    """Runs without faults."""

    @pytest.mark.parametrize("replicas", [1, 2, 3, 5])
    def test_fault_free_simulation_converges_on_all_replicas(self, replicas: int) -> None:
        def look(world: CheckedWorld) -> None:
            views = [host.view for host in world.replicas.values() if host.view is not None]
            assert len(views) == replicas
            assert len({(view.term, view.commit_index, view.applied_index) for view in views}) == 1
            assert views[0].commit_index == world.raft_checks.commit_index
            # All replicas restart after the last command. The log ends with each later leader's no-op, which
            # the oracle does not see, unless a leader then recorded the outage with `SetEpoch`.
            leaders = len(world.raft_checks._leaders)
            assert world.raft_checks.commit_index - world.oracle.index in range(leaders)
            assert [view.is_leader for view in views].count(True) == 1
            assert world.oracle.model.sessions == {}
            assert len(world.records) == 2 * (11 + 11)  # holding a lock takes two calls
            assert {record.outcome for record in world.records} <= {Outcome.OK, Outcome.FAILED}
            assert all(client.is_done for client in world.clients.values())

        after_run(scenario(replicas=replicas, heal_ms=2000), look)  # five may need several elections

    def test_simulation_without_clients_records_no_calls(self) -> None:
        result = _held(scenario(clients=0))
        assert (result.calls, result.terms) == (0, 2)  # all replicas are restarted at the end

    def test_simulation_result_counts_calls_entries_terms_and_faults(self) -> None:
        result = _held(scenario(fault("crash"), fault("crash", at_ms=900), seed=7))
        assert (result.seed, result.event_counts) == (7, {"crash": 2})
        assert result.calls >= 40
        assert result.entries >= 40
        assert result.terms >= 2
        assert result.steps > 1000
        assert result.simulated_s >= 1
        assert result.real_s > 0
        assert result.speed > 0

    def test_basic_scenario_records_expected_call_kinds(self) -> None:
        kinds = after_run(scenario(), lambda world: {record.kind for record in world.records})
        assert kinds >= {"set", "add", "put", "acquire", "release", "get", "take", "drain", "locked"}
        assert kinds <= (set(CALLS) - {"lock", "put_many"}) | {"acquire", "release"}


class TestDeterminism:
    """A scenario fully determines its run."""

    FAULTS = (fault("crash", power=True), fault("partition", at_ms=700, shape="isolate"))

    def test_same_scenario_gives_identical_run(self) -> None:
        first, second = (simulate(scenario(*self.FAULTS)) for _ in range(2))
        assert (first.hash, first.steps, first.simulated_s) == (second.hash, second.steps, second.simulated_s)

    def test_different_seeds_give_different_run_hashes(self) -> None:
        hashes = {simulate(scenario(*self.FAULTS, seed=seed, clients=1)).hash for seed in range(3)}
        assert len(hashes) == 3

    def test_simulating_seed_equals_simulating_its_generated_scenario(self) -> None:
        assert simulate(87).hash == simulate(generate(87)).hash

    def test_tracing_does_not_change_simulation_hash(self) -> None:
        lines: list[str] = []
        trace = Trace()
        one = scenario(*self.FAULTS, rounds=4)
        hashes = {
            simulate(one).hash,
            simulate(one, trace.record).hash,
            simulate(one, Trace(lines.append).record).hash,
        }
        assert len(hashes) == 1
        assert len(lines) > KEPT_LINES == len(trace.lines())
        assert lines[-5:] == trace.lines(5)
        text = "\n".join(lines)
        for what in (
            "append_entries term=",
            "request_vote",
            "fault",
            "crash",
            "nemesis",
            "heal",
            "c1#1.0 set",
        ):
            assert what in text, what

    def test_simulation_restores_process_global_state(self) -> None:
        hook, level = sys.unraisablehook, logging.root.manager.disable
        simulate(scenario(*self.FAULTS))
        assert sys.unraisablehook is hook
        assert logging.root.manager.disable == level
        assert gc.isenabled()


ONE_FAULT: dict[str, Fault] = {
    "crash": fault("crash"),
    "crash_many": fault("crash_many", "majority", power=True),
    "cut_at_own": fault("cut_at_own"),
    "crash_at": fault("crash_at", "anyone", moment="journal_sync", nth=2, power=True),
    "stop": fault("stop"),
    "pause": fault("pause"),
    "partition": fault("partition", shape="isolate", reset=True),
    "lure": fault("lure", cut_ms=700, after_ms=5),
    "stall": fault("stall"),
    "slow_links": fault("slow_links", factor=30),
    "thin_links": fault("thin_links", bytes_per_s=20_000),
    "reset": fault("reset"),
    "hush": fault("hush"),
    "break_call": fault("break_call", "c1"),
    "lose_names": fault("lose_names", "c1"),
    "strangers": fault("strangers", "r1"),
    "quota": fault("quota", prefix="a/", bytes_max=3000),
    "slow_disk": fault("slow_disk", factor=100),
    "fail_disk": fault("fail_disk", moment="journal_write"),
    "fill_disk": fault("fill_disk", left_bytes=0),
    "rot": fault("rot", "follower", what="journal"),
    "jump_clock": fault("jump_clock", "c1", last_ms=2000),
    "set_clock": fault("set_clock", off_ms=-3_600_000),
    "transfer": fault("transfer"),
    "snapshot": fault("snapshot"),
    "cut_client": fault("cut_client", "c1"),
    "fade_client": fault("fade_client", "c1", factor=100),
    "kill_client": fault("kill_client", "c1"),
    "cancel_tasks": fault("cancel_tasks", "c1"),
    "pause_client": fault("pause_client", "c1"),
    "backup": fault("backup"),
    "members": fault("members", "follower", action="add"),
    "older_folder": fault("older_folder", "follower", last_ms=700),
    "begin_again": fault("begin_again", "r1", others="running"),
    "twin": fault("twin", "follower", last_ms=600),
    "install": fault("install", "follower", release="next"),
    "upgrade": fault("upgrade"),
    "mark": fault("mark"),
    "token": fault("token", "", action="begin"),
}
# Two processes on one data directory have defined behaviour only when there is no other fault.
ALONE = {"begin_again", "twin"}


@pytest.mark.slow
class TestFaults:
    """No single fault violates an invariant."""

    def test_single_fault_table_covers_every_fault_kind(self) -> None:
        assert set(ONE_FAULT) == set(FAULTS)

    @pytest.mark.parametrize("kind", FAULTS)
    def test_each_single_fault_violates_no_invariant(self, kind: str) -> None:
        result = _held(scenario(ONE_FAULT[kind], spares=1))
        assert result.event_counts[kind] == 1

    def test_cancel_tasks_finds_the_tasks_of_a_client(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """The fault recognizes them by their source directory."""
        cancel_tasks, cancelled = ClientHost.cancel_tasks, []

        def watched(host: ClientHost) -> None:
            cancel_tasks(host)
            cancelled.extend(task for task in host.process.tasks if task.cancelling())

        monkeypatch.setattr(ClientHost, "cancel_tasks", watched)
        _held(scenario(ONE_FAULT["cancel_tasks"]))
        assert cancelled

    @pytest.mark.parametrize("shape", ["isolate", "halves", "bridge", "ring", "deaf", "mute"])
    def test_each_partition_shape_violates_no_invariant(self, shape: str) -> None:
        one = fault("partition", shape=shape, clients="all", last_ms=600)
        _held(scenario(one, replicas=5, clients=1))

    def test_single_replica_recovers_from_disk_failure_and_bit_rot(self) -> None:
        _held(scenario(fault("fail_disk", moment="journal_sync"), fault("rot", at_ms=900), replicas=1))

    def test_final_heal_ends_long_lasting_faults(self) -> None:
        faults = [
            fault(kind, each.target, at_ms=1400, last_ms=100_000, **each.options)
            for kind, each in ONE_FAULT.items()
            if kind not in ALONE
        ]
        result = _held(scenario(*faults, spares=1))
        assert set(ONE_FAULT) - ALONE <= set(result.event_counts)
        assert result.simulated_s < 30

    def test_cluster_wide_power_loss_violates_no_invariant(self) -> None:
        result = _held(
            scenario(fault("crash_many", "all", power=True), fault("crash_many", "all", at_ms=1000))
        )
        assert result.terms >= 2


def test_simulation_with_snapshots_reaches_every_failpoint() -> None:
    faults = [
        fault("crash", "follower", at_ms=200, last_ms=900),
        fault("transfer", at_ms=1300),
        fault("crash", at_ms=1600),
    ]
    sent: set[str] = set()

    def on_event(_time_s: float, _who: str, what: Any) -> None:
        if isinstance(what, dict):
            sent.add(f"send:{what['body']['type']}")

    def operations(world: CheckedWorld) -> set[tuple[str, str]]:
        return {each for host in world.replicas.values() for each in host.disk.store.operations}

    done = after_run(scenario(*faults, rounds=4, heal_ms=2000, **COMPACTING), operations, on_event)
    on_disk = {
        moment
        for moment, (kind, path) in FAILPOINTS.items()
        if any(one[0] == kind and re.search(path, one[1]) for one in done)
    }
    assert set(FAILPOINTS) - on_disk == set()
    assert set(MESSAGE_MOMENTS) - sent == set()


def test_partitioned_old_leader_serves_no_stale_read() -> None:
    reads = [Step(kind="get", name="v1", think_ms=20, timeout_ms=0)] * 150
    writes = [Step(kind="set", name="v1", think_ms=30)] * 80
    one = Scenario(
        seed=1,
        settings=Settings(election_timeout_ms=200, heartbeat_ms=40),
        clients=(
            ClientPlan(ttl_ms=3000, timeout_ms=4000, threads=(tuple(reads),)),
            ClientPlan(ttl_ms=1000, timeout_ms=1000, threads=(tuple(writes),)),
        ),
        faults=(
            fault("partition", at_ms=800, last_ms=3000, shape="isolate"),
            # it reconnects elsewhere
            *(fault("kill_client", "c2", at_ms=at_ms) for at_ms in (1500, 2000, 2500)),
        ),
        heal_ms=5000,
    )
    assert _held(one).terms >= 2
    with VARIANTS["reads_without_quorum_round"].apply():
        assert simulate(one).violation is not None
