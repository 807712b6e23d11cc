"""Thin links: a replica's outgoing peer connections deliver slowly, packet by packet.

Other faults delay whole messages. This one makes followers see a large message arrive in parts
(`raft/partial_messages.py`). A fault's options state what must hold while it lasts:

    keeps_leader    the term does not change, and the target stays the leader
    keeps_sessions  no client loses its session
    stall_ms_max    no longer than this passes without a commit, while some replica has an uncommitted entry

With the option `alone`, the target also loses its most up-to-date follower, so its quorum needs the other.
"""

from typing import TYPE_CHECKING, Final

from raftcoord.testing.raft_checks.probe import EngineView
from raftcoord.testing.world.violation import Violation
from simulator.scenarios.scenario import Fault

if TYPE_CHECKING:
    from simulator.faults.nemesis import Nemesis

POLL_INTERVAL_S: Final = 0.02


def thin_out_links(nemesis: Nemesis, fault: Fault) -> None:
    """Limit the target's links to the other replicas to `bytes_per_s`, and start the checks."""
    world, target = nemesis.world, nemesis.choose_replica(fault.target)
    others = [name for name in world.replicas if name != target.name]
    until_s = min(world.scheduler.now + fault.last_ms / 1000, world.scenario.heal_ms / 1000)
    world.network.rules.throttle(
        [(target.name, each) for each in others], fault.options["bytes_per_s"], until_s
    )
    if fault.options.get("alone") and others:
        views = {name: world.replicas[name].view for name in others}
        best = max(views, key=lambda name: view.last_index if (view := views[name]) else 0)
        nemesis.isolate(best, [name for name in world.replicas if name != best], fault.last_ms)
    # A candidate left over from startup may have a higher term, and deposes the leader once they connect.
    terms = [host.view.term for host in world.replicas.values() if host.view is not None]
    if target.view is not None and target.view.is_ready_leader and target.view.term == max(terms):
        _Checker(nemesis, fault, target.view, until_s).poll()


class _Checker:
    """Checks a fault's expectations until `until_s`."""

    def __init__(self, nemesis: Nemesis, fault: Fault, leader: EngineView, until_s: float) -> None:
        self._nemesis, self._world, self._options = nemesis, nemesis.world, fault.options
        self._leader, self._term, self._until_s = leader, leader.term, until_s
        self._commit_index, self._progress_s = 0, 0.0
        self._sessions: dict[str, int] = {}  # each client's first session

    def poll(self) -> None:
        now = self._world.scheduler.now
        if now >= self._until_s:
            return
        if problem := self._lost_leader() or self._lost_session() or self._stall(now):
            self._world.scheduler.fail(Violation("thin links", problem))
        self._nemesis.later(POLL_INTERVAL_S, self.poll)

    def _lost_leader(self) -> str:
        leader = self._leader
        if not self._options.get("keeps_leader") or (leader.is_leader and leader.term == self._term):
            return ""
        return f"{leader.name} no longer leads term {self._term}, although each write can commit in time"

    def _lost_session(self) -> str:
        for name, client in self._world.clients.items() if self._options.get("keeps_sessions") else ():
            session = client.live_session
            if session is not None:
                self._sessions.setdefault(name, session)
            if client.is_calling and self._sessions.get(name) != session:
                return f"{name} has lost its session, although each write can commit in time"
        return ""

    def _stall(self, now: float) -> str:
        views = [host.view for host in self._world.replicas.values() if host.view is not None]
        commit_index = max((view.commit_index for view in views), default=0)
        if commit_index != self._commit_index or all(view.last_index <= commit_index for view in views):
            self._commit_index, self._progress_s = commit_index, now
        stall_ms = 1000 * (now - self._progress_s)
        if stall_ms <= self._options.get("stall_ms_max", stall_ms):
            return ""
        return f"nothing was committed after index {commit_index} for {stall_ms:.0f} ms"
