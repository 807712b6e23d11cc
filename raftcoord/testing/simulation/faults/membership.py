"""Membership faults: an operator adds, removes and replaces members, hosts move, and disks are lost.

Like `Admin`, the operator retries each request until the leader has carried it out.

Invariants:
  1. Only survivable changes are made: at most one disk is lost at a time (or two of five, with the option
     `two`), while enough other disks are intact. Every other change must succeed despite concurrent faults.
  2. At the end, every running replica is a member, and every replica that was notified of its removal was in
     fact removed.
  3. One initial host always stays, so that clients that know only the initial addresses find the cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftcoord.members.membership import Contact, can_auto_rejoin, is_changing
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.raft.interface import Engine, NotLeaderError
from raftcoord.server.admin.members import MemberRequests
from raftcoord.testing.raft_checks.probe import members_of
from raftcoord.testing.simulation.checked_host import CheckedHost
from raftcoord.testing.simulation.scenarios.scenario import Fault
from raftcoord.testing.world.violation import Violation

if TYPE_CHECKING:
    from raftcoord.testing.simulation.checked_world import CheckedWorld
    from raftcoord.testing.simulation.faults.nemesis import Nemesis

RETRY_INTERVAL_S: Final = 0.3
VOTERS_FOR_ONE_LOSS: Final = 3
VOTERS_FOR_TWO_LOSSES: Final = 5


_MembershipRequest: TypeAlias = Callable[[Engine], Coroutine[Any, Any, object]]


class Operator:
    """A simulated operator that submits membership requests and tracks their completion."""

    def __init__(self, world: CheckedWorld) -> None:
        self._world = world
        self._pending: dict[int, str] = {}
        self.count = 0
        self.lost_members: dict[str, str] = {}  # host -> the member on its last lost disk
        self.retries_rejections = True  # once all faults have healed, a rejection is final

    def __repr__(self) -> str:
        return f"<Operator open={list(self._pending.values())}>"

    @property
    def is_done(self) -> bool:
        """Whether every request has completed or been rejected."""
        return not self._pending

    def request_change(
        self, request: str, on_rejected: Callable[[], object] = lambda: None, **arguments: Any
    ) -> None:
        """Submit one of the leader's `MemberRequests`. Calls `on_rejected` if it is finally rejected."""
        self.count += 1
        arguments |= {"name": self._display_name(arguments["name"]), "request_id": f"order {self.count}"}

        async def execute(engine: Engine) -> None:
            await MemberRequests(engine).requests[request](**arguments)

        self._pending[self.count] = f"{request} {arguments['name']}"
        self._submit(self.count, execute, on_rejected)

    def _display_name(self, own_id: str) -> str:
        """Return the name by which an operator would refer to a member, or its id if that is ambiguous."""
        newest = self._world.raft_checks.voter_tracker.newest
        member = None if newest is None else newest.find(own_id)
        names = [] if newest is None else [each.name for each in newest.members]
        return own_id if member is None or names.count(member.name) > 1 else member.name

    def wait_for_healing(self, own_id: str) -> None:
        """Block further disk losses until a new replica has replaced member `own_id`."""
        self.count += 1
        self._pending[self.count] = f"{own_id} heals"
        self._poll_healing(self.count, own_id)

    def _poll_healing(self, number: int, own_id: str) -> None:
        for host in self._world.replicas.values():
            if host.server is not None and host.view is not None and host.view.is_ready_leader:
                _, membership, is_committed = members_of(host.server)
                if is_committed and membership.is_settled and membership.find(own_id) is None:
                    self._world.trace("operator", f"{self._pending.pop(number)}: done")
                    return
        self._world.scheduler.after(RETRY_INTERVAL_S, self._poll_healing, number, own_id)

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
        if not self.count:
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
                "told when it is certain", f"{sorted(wrong)} were wrongly notified of their removal"
            )
        return None

    def _stop_non_members(self) -> None:
        """Decommission joining replicas whose request was withdrawn with the member they were to replace."""
        known: set[str] = set()
        newest = self._world.raft_checks.voter_tracker.newest
        for host in self._world.replicas.values():
            if host.server is not None and host.view is not None and host.view.is_ready_leader:
                _, membership, is_committed = members_of(host.server)
                if not is_committed or self._pending or membership != (newest or membership):
                    return  # a deposed leader does not know the newer members
                known |= {member.id for member in membership.members}
                known |= {former.id for former in membership.removed}
                known |= {each.peer_address for each in membership.expected}
        for host in list(self._world.replicas.values()):
            if not known or not host.join or host.view is None:
                continue
            is_healing = newest is not None and newest.find(host.abandoned_replica_id) is not None
            if not is_healing and not known & {host.view.name, host.address}:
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
        if (lost := world.operator.lost_members.pop(host.name, None)) is not None:
            # If the replica had not replaced the lost member yet, that member would never be removed.
            world.operator.request_change("member_remove", name=lost)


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
    """Wipe a replica's disk, and have the operator replace the member with the same host."""
    host = nemesis.choose_replica(fault.target)
    own_id = _id_of(host)
    if own_id is None or host.allowed_stop_reason is not None or not tolerates_disk_loss(world, own_id):
        return
    world.trace("fault", f"{own_id} loses its disk")
    host.heals = False
    host.lose_disk(fault.last_ms / 1000)
    world.operator.lost_members[host.name] = own_id
    configure_join(world, host)
    # If the replica was not a member yet, this is rejected and its original join proceeds.
    world.operator.request_change("member_replace", name=own_id, address=host.address)
    world.operator.wait_for_healing(own_id)  # the request completes before the new replica has caught up


def _lose_directory(world: CheckedWorld, nemesis: Nemesis, fault: Fault) -> None:
    """Wipe a replica's disk and leave it to heal without an operator.

    With the option `two` and at least five replicas, a second disk is wiped at the same time.
    """
    host = nemesis.choose_replica(fault.target)
    others = [each for each in world.replicas.values() if each is not host and _id_of(each) is not None]
    victims = [host]
    if fault.options.get("two") and len(others) + 1 >= VOTERS_FOR_TWO_LOSSES:
        victims.append(others[int(nemesis.random() * len(others))])
    if not all(can_auto_heal(world, each) for each in victims):
        return
    nemesis.count("members: two folders lost" if len(victims) > 1 else "members: folders lost")

    def lose(host: CheckedHost = host) -> None:
        host.lose_disk(fault.last_ms / 1000)
        host.heals = host.is_rejoining = True

    for each in victims:
        own_id = _id_of(each)
        assert own_id is not None
        lose(each)
        world.operator.wait_for_healing(own_id)
    if again_ms := int(fault.options.get("again_ms", 0)):  # possibly while it is healing
        nemesis.later(again_ms / 1000, lambda: _lose_again(world, host, lose))


def can_auto_heal(world: CheckedWorld, host: CheckedHost) -> bool:
    """Whether a replica would rejoin automatically if it lost its data directory now."""
    if not all(other.heals for other in world.replicas.values() if other is not host):
        return False  # a leader with healing disabled would wait for the operator
    own_id = _id_of(host)
    if own_id is None or host.allowed_stop_reason is not None or not tolerates_disk_loss(world, own_id):
        return False
    assert host.server is not None
    _, membership, _ = members_of(host.server)
    old, directory = membership.find(own_id), host.disk.store.place("/data")
    contact = Contact(host.replica, "", host.address, "", directory)
    # False at cluster version 1, or until the log records the location of the data directory.
    return old is not None and can_auto_rejoin(membership, old, contact)


def _lose_again(world: CheckedWorld, host: CheckedHost, lose: Callable[[], None]) -> None:
    """Wipe a rejoining replica's disk again, if the replica is not a voter yet."""
    voters = world.raft_checks.voter_tracker.newest.voters if world.raft_checks.voter_tracker.newest else []
    own_id = _id_of(host)
    if host.is_rejoining or (own_id is not None and "~" in own_id and own_id not in voters):
        lose()


def disks_are_intact(world: CheckedWorld, excluding: CheckedHost | None = None) -> bool:
    """Whether no replica but `excluding` has lost data. Otherwise a fault could destroy the last copy."""
    newest = world.raft_checks.voter_tracker.newest
    for host in world.replicas.values():
        old_id = host.abandoned_replica_id
        has_rejoined = newest is not None and newest.is_settled and newest.find(old_id) is None
        if host is not excluding and (host.is_corrupt or (old_id and not has_rejoined)):
            return False
    return world.operator.is_done


def tolerates_disk_loss(world: CheckedWorld, own_id: str) -> bool:
    """Whether a leader sees a settled membership with enough voters to lose this disk (invariant 1)."""
    if not disks_are_intact(world):
        return False
    for host in world.replicas.values():
        if host.server is not None and host.view is not None and host.view.is_ready_leader:
            _, membership, is_committed = members_of(host.server)
            is_enough = len(membership.voters) >= VOTERS_FOR_ONE_LOSS or own_id not in membership.voters
            if is_committed and membership.is_settled and is_enough:
                return True
    return False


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
