"""The nemesis: which targets faults hit, and that healing undoes every fault."""

from collections.abc import Iterator

import pytest

from simulator.checked_world import CheckedWorld
from simulator.scenarios.scenario import Fault
from tests.simulation.small_scenarios import fault, open_world, scenario

pytestmark = pytest.mark.slow


@pytest.fixture
def world() -> Iterator[CheckedWorld]:
    """Five replicas that have had time to elect a leader, and two active clients."""
    with open_world(scenario(replicas=5, rounds=9, election_timeout_ms=200, heartbeat_ms=60)) as made:
        _begin(made)
        yield made


@pytest.fixture
def idle() -> Iterator[CheckedWorld]:
    """Five hosts and two clients, none of them running, for link faults."""
    with open_world(scenario(replicas=5)) as made:
        yield made


def _begin(world: CheckedWorld) -> None:
    for host in world.replicas.values():
        host.start()
    for client in world.clients.values():
        client.start()
    world.scheduler.run(0.7)


def _leader(world: CheckedWorld) -> str:
    (name,) = [host.name for host in world.replicas.values() if host.view is not None and host.view.is_leader]
    return name


def _pass(world: CheckedWorld, for_s: float) -> None:
    world.scheduler.run(world.scheduler.now + for_s)


def test_nemesis_resolves_leader_follower_and_named_targets(world: CheckedWorld) -> None:
    leader = _leader(world)
    world.nemesis.inject(fault("crash", "leader"))
    assert not world.replicas[leader].is_up
    world.nemesis.inject(fault("crash", "r5" if leader != "r5" else "r4"))
    world.nemesis.inject(fault("crash", "follower"))
    assert sum(host.is_up for host in world.replicas.values()) in (2, 3)


@pytest.mark.parametrize(("target", "up"), [("minority", 3), ("majority", 2), ("all", 0)])
def test_nemesis_crashes_and_restarts_minority_majority_or_all(
    world: CheckedWorld, target: str, up: int
) -> None:
    world.nemesis.inject(fault("crash_many", target, last_ms=1000))
    assert sum(host.is_up for host in world.replicas.values()) == up
    _pass(world, 2)
    assert all(host.is_serving for host in world.replicas.values())


@pytest.mark.parametrize("power", [False, True])
def test_nemesis_failpoint_crash_hits_only_one_replica(world: CheckedWorld, power: bool) -> None:
    world.nemesis.inject(fault("crash_at", "anyone", moment="send:append_entries", power=power, last_ms=5000))
    leader = _leader(world)
    _pass(world, 1)
    assert world.nemesis.event_counts == {"crash_at": 1, "crash_at send:append_entries": 1}
    assert [host.name for host in world.replicas.values() if not host.is_up] == [leader]
    assert (leader in world.network.down_hosts) == power


def test_nemesis_failpoint_crash_can_repeat_after_restart(world: CheckedWorld) -> None:
    leader = world.replicas[_leader(world)]
    world.nemesis.inject(fault("crash_at", leader.name, moment="journal_sync", twice=True, last_ms=50))
    _pass(world, 1)
    assert leader.incarnation == 3


def test_nemesis_crashes_replica_at_nth_sent_message(world: CheckedWorld) -> None:
    name = "r1" if _leader(world) != "r1" else "r2"
    world.nemesis.inject(fault("crash_at", name, moment="send:next_node_idx", nth=5, last_ms=5000))
    sent = 0

    def count(_time_s: float, who: str, what: object) -> None:
        nonlocal sent
        sent += (
            who.startswith(f"{name} >") and isinstance(what, dict) and what["body"]["type"] == "next_node_idx"
        )

    world._on_event = count
    _pass(world, 2)
    assert sent == 5
    assert not world.replicas[name].is_up


@pytest.mark.parametrize(
    ("shape", "blocked"),
    [("isolate", 8), ("halves", 12), ("bridge", 8), ("ring", 10), ("deaf", 4), ("mute", 4)],
)
def test_nemesis_partition_shapes_block_expected_links(idle: CheckedWorld, shape: str, blocked: int) -> None:
    idle.nemesis.inject(fault("partition", "r3", shape=shape, last_ms=300))
    cut = idle.network.rules.blocked()
    assert len(cut) == blocked
    both_ways = all((target, source) in cut for source, target in cut)
    assert both_ways == (shape not in ("deaf", "mute"))
    if shape in ("isolate", "deaf", "mute"):
        assert all("r3" in direction for direction in cut)
    if shape == "bridge":
        assert not any("r3" in direction for direction in cut)
    if shape == "ring":
        assert ("r1", "r2") not in cut
        assert ("r5", "r1") not in cut
        assert ("r1", "r3") in cut
    _pass(idle, 0.4)
    assert idle.network.rules.blocked() == []


def test_nemesis_partition_can_cut_all_clients_from_replica(idle: CheckedWorld) -> None:
    idle.nemesis.inject(fault("partition", "r3", shape="isolate", clients="all"))
    assert {("c1", "r3"), ("r3", "c2")} <= set(idle.network.rules.blocked())
    assert ("c1", "r2") not in idle.network.rules.blocked()


def test_nemesis_partition_can_cut_random_subset_of_clients(idle: CheckedWorld) -> None:
    sides: set[int] = set()
    for _ in range(20):
        idle.nemesis.inject(fault("partition", "r3", shape="mute", clients="some", last_ms=50))
        sides.add(sum((client, "r3") in idle.network.rules.blocked() for client in idle.clients))
        _pass(idle, 0.1)
    assert sides == {0, 1, 2}


def test_nemesis_overlapping_partitions_last_until_both_end(idle: CheckedWorld) -> None:
    idle.nemesis.inject(fault("partition", "r3", shape="isolate", last_ms=500))
    idle.nemesis.inject(fault("partition", "r3", shape="isolate", last_ms=200))
    _pass(idle, 0.3)
    assert len(idle.network.rules.blocked()) == 8
    _pass(idle, 0.3)
    assert idle.network.rules.blocked() == []


def test_nemesis_lure_pins_clients_to_one_replica_then_cuts_them_off(idle: CheckedWorld) -> None:
    idle.nemesis.inject(fault("lure", "r3", last_ms=500, cut_ms=400, after_ms=100))
    seen = []
    for _ in range(4):
        blocked = idle.network.rules.blocked()
        seen.append([("c1", name) in blocked and (name, "c1") in blocked for name in ("r1", "r3")])
        _pass(idle, 0.35)
    assert seen == [[True, False], [True, False], [True, True], [False, False]]


def test_nemesis_link_stall_can_end_with_connection_reset(world: CheckedWorld) -> None:
    leader = _leader(world)
    links = world.replicas[leader].server._engine._transport._links  # type: ignore[union-attr]
    world.scheduler.run(5, lambda: len(links) == 4)  # the man in the middle can delay a connection
    before = dict(links)
    world.nemesis.inject(fault("stall", leader, last_ms=100, reset=True))
    _pass(world, 0.5)
    assert sum(link is not before.get(peer) for peer, link in links.items()) == 1


def test_nemesis_client_fade_slows_links_then_partitions_client(idle: CheckedWorld) -> None:
    idle.nemesis.inject(fault("fade_client", "c1", factor=50, last_ms=400))
    assert set(idle.network.rules._slow) == {(name, "c1") for name in idle.replicas}
    assert idle.network.rules.blocked() == []
    _pass(idle, 0.3)
    assert len(idle.network.rules.blocked()) == 10
    _pass(idle, 0.4)
    assert (idle.network.rules.blocked(), idle.network.rules._slow) == ([], {})


def test_nemesis_disk_failure_can_be_followed_by_power_loss(world: CheckedWorld) -> None:
    world.nemesis.inject(fault("fail_disk", "leader", moment="journal_sync", then_power_ms=1, last_ms=900))
    _pass(world, 0.3)
    (down,) = [host for host in world.replicas.values() if not host.is_up]
    assert world.network.down_hosts.keys() == {down.name}


def test_nemesis_kills_and_restarts_client(world: CheckedWorld) -> None:
    processes = [world.clients["c1"].process]
    world.nemesis.inject(fault("kill_client", "c1"))
    processes.append(world.clients["c1"].process)
    _pass(world, 1)
    processes.append(world.clients["c1"].process)
    assert [process is None for process in processes] == [False, True, False]
    assert world.clients["c1"].incarnation == 2


def test_nemesis_heal_undoes_every_fault(world: CheckedWorld) -> None:
    for each in (
        fault("partition", "r1", shape="halves"),
        fault("cut_client", "c1"),
        fault("slow_links", "r2", factor=30),
        fault("slow_disk", "r2", factor=1000),
        fault("fill_disk", "r3"),
        fault("pause", "r4"),
        fault("pause_client", "c2"),
        fault("crash_at", "r5", moment="journal_write", nth=1000),
        fault("crash_at", "r5", moment="send:append_entries", nth=1000),
        fault("lure", "r1", last_ms=2000, cut_ms=2000),
        fault("fade_client", "c1", last_ms=2000),
        fault("crash_many", "minority", power=True),
    ):
        world.nemesis.inject(each)
    rules = world.network.rules
    assert rules.blocked()
    assert rules._slow
    world.nemesis.heal()
    assert (rules.blocked(), rules._slow) == ([], {})
    _pass(world, 10)
    assert (rules.blocked(), rules._slow) == ([], {}), "a pending part of a fault fired after healing"
    assert world.network.down_hosts == {}
    for host in world.replicas.values():
        assert host.is_serving
        assert not host.io_errors
        assert host.process is not None
        assert not host.process.is_paused
        assert (host.disk.slowdown, host.disk.store.capacity_bytes, host.disk._armed) == (None, None, [])


def _at_healing(world: CheckedWorld, *faults: Fault) -> None:
    """Inject `faults`, run until the scenario's faults end, and heal them."""
    for each in faults:
        world.nemesis.inject(each)
    world.scheduler.run(world.scenario.heal_ms / 1000)
    world.nemesis.heal()


def test_replica_that_starts_on_slow_disk_runs_at_full_speed_after_healing(world: CheckedWorld) -> None:
    # A replica opens its data directory in one iteration, whose many fsyncs would take seconds in total.
    _at_healing(
        world, fault("slow_disk", "r2", factor=10_000, last_ms=9000), fault("crash", "r2", last_ms=100)
    )
    assert world.scheduler.now < world.replicas["r2"].process.busy_until < world.scheduler.now + 0.05


def test_backlog_of_slow_links_drains_at_full_speed_after_healing(world: CheckedWorld) -> None:
    follower = next(host for host in world.replicas.values() if not host.leads)
    _at_healing(world, fault("slow_links", follower.name, factor=100_000, last_ms=9000))
    assert not follower.view.engine.has_leader_contact
    _pass(world, 0.1)
    assert follower.view.engine.has_leader_contact
