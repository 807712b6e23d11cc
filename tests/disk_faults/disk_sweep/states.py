"""The states that this release writes. Each is deterministic, and is built once per process."""

import functools
from collections.abc import Callable
from typing import Any, Final

from raftcoord.testing.world.hosts import PEER_PORT, server_config
from tests.disk_faults.disk_sweep.cluster import SEGMENT_BYTES, WINDOW_S, Cluster, Site, State, running
from tests.disk_faults.disk_sweep.directory import used_segments
from tests.disk_faults.disk_sweep.faults import corrupt_log, emptied_starts

STATES: Final[dict[str, Callable[[], State]]] = {}
_SEED: Final = 1
_Script = Callable[[Cluster], None]


def _site(name: str, peers: list[str], **settings: Any) -> Site:
    return Site(server_config(name, peers, segment_bytes=SEGMENT_BYTES, ops_listen="", **settings))


def _bootstrapped(voters: int = 3, **settings: Any) -> State:
    """Return an empty cluster in which r2 is the victim, and the highest minority will be stale."""
    names = [f"r{number}" for number in range(1, voters + 1)]
    sites = {name: _site(name, names, **settings) for name in names}
    return State(sites, "r2", tuple(names[voters // 2 + 1 :]))


def _grown(victim: str) -> State:
    """Return an empty cluster that r1 bootstraps alone, and that r2 and r3 will join."""
    sites = {name: _site(name, [name], join=f"r1:{PEER_PORT}") for name in ("r2", "r3")}
    return State({"r1": _site("r1", ["r1"]), **sites}, victim, ("r3",))


def _state(empty: State) -> Callable[[_Script], _Script]:
    """Register a script, which gets the running initial members with r1 as their leader."""

    def register(script: _Script) -> _Script:
        def build() -> State:
            with running(empty, _SEED) as cluster:
                cluster.start(*empty.sites["r1"].config.peers)
                cluster.make_leader("r1")
                cluster.idle()
                script(cluster)
                return cluster.save()

        STATES[script.__name__] = functools.cache(build)
        return script

    return register


def write_without_stale(cluster: Cluster, count: int, size: int = 150) -> None:
    """Acknowledge writes that only a bare quorum has, and keep three versions of the victim's directory."""
    cluster.kill(*cluster.state.stale)
    for part in (count - 5, 4, 1):
        assert cluster.write(part, size)
        cluster.idle()


@_state(_bootstrapped())
def young(cluster: Cluster) -> None:
    """A new cluster: the short bootstrap segment, and one segment in use."""
    assert cluster.write(10)
    write_without_stale(cluster, 30)


@_state(_bootstrapped())
def new_segment(cluster: Cluster) -> None:
    """The log has just rolled over, so the last segment holds only a few writes."""
    while len(used_segments(cluster.victim.files)) < 3:
        assert cluster.write(1, size=1000)
    write_without_stale(cluster, 6, size=10)


@_state(_bootstrapped())
def several_segments(cluster: Cluster) -> None:
    """Full segments, a last one that is more than half full, and a preallocated spare."""
    cluster.kill("r3")
    while len(used_segments(cluster.victim.files)) < 4:
        assert cluster.write(1, size=1000)
    write_without_stale(cluster, 35, size=1000)
    files = cluster.victim.files
    assert max(name for name in files if name.startswith("journal/")) not in used_segments(files)


@_state(_bootstrapped(snapshot_log_entries=100))
def one_segment(cluster: Cluster) -> None:
    """The victim has installed the leader's snapshot, and has a single segment that starts after it."""
    assert cluster.write(5)
    cluster.kill("r2")
    assert cluster.write(150, size=10)
    for _ in range(2):  # the second start deletes the segment from before the snapshot
        cluster.restart_victim()
        cluster.idle()
    write_without_stale(cluster, 30)
    assert len(used_segments(cluster.victim.files)) == 1


@_state(_bootstrapped(snapshot_log_entries=100))
def snapshot_and_tail(cluster: Cluster) -> None:
    """The victim has written two snapshots of its own, and the log goes on after the second."""
    assert cluster.write(110, size=10)
    cluster.idle()
    assert cluster.write(100, size=10)
    write_without_stale(cluster, 30)


@_state(_bootstrapped())
def after_vote(cluster: Cluster) -> None:
    """The last batch in the victim's log is a vote."""
    young(cluster)
    journal = cluster.victim.engine._journal
    term, last_index, scheduler = journal.term, journal.last_index, cluster.world.scheduler
    cluster.kill("r1")
    cluster.start("r1")
    scheduler.run(scheduler.now + 10, lambda: journal.term > term and journal.vote is not None)
    cluster.kill("r1")
    cluster.idle()
    assert journal.term > term
    assert journal.last_index == last_index


@_state(_bootstrapped())
def catching_up(cluster: Cluster) -> None:
    """The victim has repaired its log, and waits for the other holder with a vote floor."""
    young(cluster)
    cluster.kill("r1")
    cluster.restart_victim(corrupt_log)
    cluster.idle()
    assert "promise" in cluster.victim.files


@_state(_bootstrapped())
def after_repair(cluster: Cluster) -> None:
    """The victim has repaired its log and caught up, and has acknowledged more writes since."""
    assert cluster.write(60)
    cluster.idle()
    cluster.restart_victim(corrupt_log)
    cluster.settle()
    cluster.idle()
    write_without_stale(cluster, 20)
    assert any(name.startswith("damaged/") for name in cluster.victim.files)


@_state(_bootstrapped())
def after_rejoin(cluster: Cluster) -> None:
    """The victim has given up a corrupt directory, and has rejoined under a new identity."""
    assert cluster.write(10)
    cluster.idle()
    cluster.restart_victim(emptied_starts)
    cluster.settle()
    cluster.idle()
    write_without_stale(cluster, 20)
    assert "given_up/identity" in cluster.victim.files


@_state(_bootstrapped(5))
def five_voters(cluster: Cluster) -> None:
    """Three of five voters have the latest writes."""
    young(cluster)


def _grow(cluster: Cluster) -> None:
    assert cluster.write(10)
    for name in ("r2", "r3"):
        cluster.add_voter(name)
        assert cluster.write(5)
        cluster.idle()
    write_without_stale(cluster, 20)


@_state(_grown("r1"))
def grown_first(cluster: Cluster) -> None:
    """The victim was once the only voter, and is the leader. A shorter log hides the other voters."""
    _grow(cluster)


@_state(_grown("r2"))
def grown_joiner(cluster: Cluster) -> None:
    """The victim joined a single replica. A shorter log hides its own promotion."""
    _grow(cluster)


@_state(_bootstrapped())
def busy(cluster: Cluster) -> None:
    """The victim is killed after three seconds of writes without a pause, so `synced` lags behind the log."""
    assert cluster.write(10)
    cluster.kill("r3")
    cluster.idle()
    for _ in range(3):
        cluster.history.append(cluster.victim.files)
        assert cluster.write(30, pause_s=WINDOW_S / 28)
