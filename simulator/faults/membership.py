"""Membership faults: an operator adds, removes and replaces members, hosts move, and disks are lost.

Like `Admin`, the operator retries each request until the leader has carried it out.

Invariants:
  1. At most one disk is lost at a time (or two of five, with the option `two`), as the manual requires. Every
     change must succeed despite concurrent faults.
  2. At the end, every running replica is a member, and every replica that was notified of its removal was in
     fact removed.
  3. One initial host always stays, so that clients that know only the initial addresses find the cluster.
"""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftcoord.members.membership import Membership, is_changing
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.raft.interface import Engine, NotLeaderError
from raftcoord.server.admin.members import MemberRequests
from raftcoord.testing.world.violation import Violation
from simulator.checked_host import CheckedHost
from simulator.checks.probe import members_of
from simulator.faults.mixed_versions import newest_release
from simulator.scenarios.scenario import Fault

if TYPE_CHECKING:
    from simulator.checked_world import CheckedWorld
    from simulator.faults.nemesis import Nemesis

RETRY_INTERVAL_S: Final = 0.3
VOTERS_FOR_TWO_LOSSES: Final = 5


_MembershipRequest: TypeAlias = Callable[[Engine], Coroutine[Any, Any, object]]


class Operator:
    """A simulated operator that submits membership requests and tracks their completion."""

    def __init__(self, world: CheckedWorld) -> None:
        self._world = world
        self._pending: dict[int, str] = {}
        self.count = 0
        self.retries_rejections = True  # once all faults have healed, a rejection is final

    def __repr__(self) -> str:
        return f"<Operator open={list(self._pending.values())}>"

    @property
    def is_done(self) -> bool:
        """Whether every request has completed or been rejected."""
        return not self._pending

    def is_pending(self, number: int) -> bool:
        """Whether the request with this number is still being retried."""
        return number in self._pending

    def agreed_membership(self) -> Membership | None:
        """Return the latest committed configuration if a leader has it and no newer one; otherwise None."""
        newest = self._world.raft_checks.voter_tracker.newest
        for host in self._world.replicas.values():
            if host.server is not None and host.view is not None and host.view.is_ready_leader:
                _, membership, is_committed = members_of(host.server)
                if is_committed and membership == (newest or membership):  # a deposed leader lags behind
                    return membership
        return None

    def request_change(
        self, request: str, on_rejected: Callable[[], object] = lambda: None, **arguments: Any
    ) -> int:
        """Submit one of the leader's `MemberRequests`, and return its number.

        Args:
            on_rejected: called if the request is finally rejected.
        """
        self.count += 1
        arguments |= {"name": self._display_name(arguments["name"]), "request_id": f"order {self.count}"}

        async def execute(engine: Engine) -> None:
            await MemberRequests(engine).requests[request](**arguments)

        self._pending[self.count] = f"{request} {arguments['name']}"
        self._submit(self.count, execute, on_rejected)
        return self.count

    def _display_name(self, own_id: str) -> str:
        """Return the name by which an operator would refer to a member, or its id if that is ambiguous."""
        newest = self._world.raft_checks.voter_tracker.newest
        member = None if newest is None else newest.find(own_id)
        names = [] if newest is None else [each.name for each in newest.members]
        return own_id if member is None or names.count(member.name) > 1 else member.name

    def _submit(self, number: int, change: _MembershipRequest, on_rejected: Callable[[], object]) -> None:
        if number not in self._pending:
            return
        if not self.retries_rejections:
            self._stop_non_members()
        for host in list(self._world.replicas.values()):
            if host.view is not None and host.process is not None and host.view.is_ready_leader:
                host.process.spawn(self._request(host, number, change, on_rejected))
        self._world.scheduler.after(RETRY_INTERVAL_S, self._submit, number, change, on_rejected)

    async def _request(
        self, host: CheckedHost, number: int, change: _MembershipRequest, on_rejected: Callable[[], object]
    ) -> None:
        assert host.view is not None
        try:
            await change(host.view.engine)
        except NotLeaderError:
            return
        except RequestImpossible as rejection:
            if self.retries_rejections or number not in self._pending:
                return
            self._world.trace("operator", f"{self._pending.pop(number)}: {rejection}")
            on_rejected()
            return
        if number in self._pending:
            self._world.trace("operator", f"{self._pending.pop(number)}: done")

    def unsettled_reason(self) -> str | None:
        """Describe why the membership has not settled yet, or return None if it has. Raises Violation."""
        if unhealed := self._world.healing.unhealed:
            return f"{unhealed} have not healed"
        if not self.count and not any(host.lost_ids for host in self._world.replicas.values()):
            return None
        if self._pending:
            return f"pending requests {list(self._pending.values())}"
        self._stop_non_members()
        servers = [host.server for host in self._world.replicas.values() if host.server is not None]
        for server in servers:
            own_id, membership, is_committed = members_of(server)
            changing = [member.id for member in membership.members if is_changing(member)]
            if changing or membership.expected or not is_committed:
                return f"{own_id} sees {changing} changing, and expects {membership.expected}"
            if {member.id for member in membership.members} != {members_of(each)[0] for each in servers}:
                return f"{own_id} sees the members {[member.id for member in membership.members]}"
        wrong = self._world.notified_of_removal - self._world.raft_checks.voter_tracker.removed
        if wrong:
            raise Violation(
                "removal notice after commit", f"{sorted(wrong)} were wrongly notified of their removal"
            )
        return None

    def _stop_non_members(self) -> None:
        """Decommission new replicas whose request was withdrawn, or whose former member was removed."""
        membership = self.agreed_membership()
        if membership is None or self._pending:
            return
        ids = {member.id for member in membership.members} | {former.id for former in membership.removed}
        addresses = {each.peer_address for each in membership.expected}
        for host in list(self._world.replicas.values()):
            if not (host.join or host.lost_ids) or host.is_healing or host.server is None:
                continue
            is_known = host.view is not None and host.view.name in ids
            if not is_known and host.address not in addresses and not host.must_stay_inactive:
                self._world.trace("operator", f"{host.name} is no longer needed")
                host.decommission()


def _may_leave(world: CheckedWorld, host: CheckedHost) -> bool:
    """Whether a host may leave the cluster (invariant 3)."""
    settings = world.scenario.settings
    return host.name != f"r{1 + world.scenario.seed % settings.replicas}"


def change_members(nemesis: Nemesis, fault: Fault) -> None:
    """Run the entry of `ACTIONS` that the fault's "action" option names."""
    ACTIONS[str(fault.options["action"])](nemesis.world, nemesis, fault)


def _new_member_host(world: CheckedWorld, replica: str | None = None) -> CheckedHost | None:
    """Return a spare host configured to join, or None if no spare is left."""
    host = world.take_spare()
    if host is not None:
        host.replica = replica or host.name
        host.release = host.running_release = host.newest_release = newest_release(world.replicas.values())
        configure_join(world, host)
    return host


def configure_join(world: CheckedWorld, host: CheckedHost) -> None:
    """Configure a replica to join through all other replicas at its next start."""
    host.join = ",".join(each.address for each in world.replicas.values() if each is not host)
    host.peers = None


def _add(world: CheckedWorld, nemesis: Nemesis, fault: Fault) -> None:
    host = _new_member_host(world)
    if host is None:
        return
    learner = bool(fault.options.get("learner"))
    world.operator.request_change(
        "member_add", host.decommission, name=host.replica, address=host.address, learner=learner
    )
    host.start()


def _remove(world: CheckedWorld, nemesis: Nemesis, fault: Fault) -> None:
    host = nemesis.choose_replica(fault.target)
    own_id = _id_of(host)
    if own_id is not None and len(world.replicas) > 1 and _may_leave(world, host):
        world.operator.request_change("member_remove", name=own_id)


def _replace(world: CheckedWorld, nemesis: Nemesis, fault: Fault) -> None:
    """Replace a running replica with a replica on a spare host."""
    old = nemesis.choose_replica(fault.target)
    own_id = _id_of(old)
    if own_id is None or not _may_leave(world, old):
        return
    host = _new_member_host(world, old.replica)
    if host is None:
        return
    world.operator.request_change("member_replace", host.decommission, name=own_id, address=host.address)
    host.start()


def _lose_disk(world: CheckedWorld, nemesis: Nemesis, fault: Fault) -> None:
    """Wipe a replica's disk and turn healing off, so that the operator must replace the member."""
    host = nemesis.choose_replica(fault.target)
    if world.healing.is_covered(host):
        host.heals = False
        world.healing.wipe(host, fault.last_ms / 1000)
        configure_join(world, host)


def _lose_directory(world: CheckedWorld, nemesis: Nemesis, fault: Fault) -> None:
    """Wipe a replica's disk and restart it with the same configuration.

    With the option `two` and at least five voters, a second disk is wiped at the same time. With `again_ms`,
    the disk is wiped again, possibly while it is healing.
    """

    def lose(host: CheckedHost) -> None:
        world.healing.wipe(host, fault.last_ms / 1000)
        if world.scenario.settings.replicas == 1:  # it would bootstrap a second cluster: see `split_brain.py`
            configure_join(world, host)

    def lose_again() -> None:
        if not host.is_retired and world.healing.is_covered(host, again=True):
            lose(host)

    host = nemesis.choose_replica(fault.target)
    if not world.healing.is_covered(host):
        return
    voters = world.raft_checks.voter_tracker.committed_voters
    others = [each for each in world.replicas.values() if each is not host and each.replica_id in voters]
    is_two = bool(fault.options.get("two")) and len(voters) >= VOTERS_FOR_TWO_LOSSES
    nemesis.count("members: two folders lost" if is_two else "members: folders lost")
    lose(host)
    if is_two:
        lose(others[int(nemesis.random() * len(others))])
    if again_ms := int(fault.options.get("again_ms", 0)):
        nemesis.later(again_ms / 1000, lose_again)


def _move_all(world: CheckedWorld, nemesis: Nemesis, fault: Fault) -> None:
    """Restart all replicas on new ports, each configured with the addresses of two peers."""
    hosts = list(world.replicas.values())
    has_leader = any(host.view is not None and host.view.is_ready_leader for host in hosts)
    if not has_leader or world.operator.unsettled_reason() is not None:
        return  # an expected member must join from its announced address, and only a leader knows about it
    for host in hosts:
        host.port += 10
    for number, host in enumerate(hosts):
        known = [hosts[(number + step) % len(hosts)] for step in (1, 2)]
        host.peers = {each.replica: each.address for each in known if each is not host}
        if host.join:
            host.join = known[0].address
        host.crash(power=False, down_s=fault.last_ms / 1000 * (0.5 + nemesis.random()))


def _crash_mid_change(world: CheckedWorld, nemesis: Nemesis, fault: Fault) -> None:
    """Cut a leader's power just before it sends its nth message with a membership entry."""
    for host in list(world.replicas.values()):
        crash = partial(host.crash_now, power=True, down_s=fault.last_ms / 1000)
        nemesis.trap_message("send:members", host, int(fault.options.get("nth", 2)), crash)


def _id_of(host: CheckedHost) -> str | None:
    return None if host.server is None or host.view is None else host.view.name


ACTIONS: Final[dict[str, Callable[[CheckedWorld, Nemesis, Fault], None]]] = {
    "add": _add,
    "remove": _remove,
    "replace": _replace,
    "lose_disk": _lose_disk,
    "lose_folder": _lose_directory,
    "move_all": _move_all,
    "crash_half_way": _crash_mid_change,
}
