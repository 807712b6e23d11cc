"""Members that change in a run: an operator who orders it, machines that come and go, disks that are lost.

Orders are repeated until the leader has carried them out, as `Admin` does.

Invariants:
  1. Nothing is ordered that a cluster cannot survive: at most one disk is lost at a time, while enough others
     are whole. All else must go well, whatever fails meanwhile.
  2. At the end, whoever runs is a member, and whoever was told to leave was removed.
  3. One of the machines of the beginning stays, so that clients which know no others find the cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftcoord.members.membership import Contact, is_changing, may_heal
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.raft.interface import Engine, NotLeaderError
from raftcoord.server.admin.members import MemberRequests
from raftcoord.testing.raft_checks.probe import members_of
from raftcoord.testing.simulation.checked_host import JudgedHost
from raftcoord.testing.simulation.scenarios.scenario import Fault
from raftcoord.testing.world.violation import Violation

if TYPE_CHECKING:
    from raftcoord.testing.simulation.checked_world import JudgedWorld
    from raftcoord.testing.simulation.faults.nemesis import Nemesis

ASK_AGAIN_S: Final = 0.3
VOTERS_FOR_A_LOSS: Final = 3
VOTERS_FOR_TWO_LOSSES: Final = 5


_Order: TypeAlias = Callable[[Engine], Coroutine[Any, Any, object]]


class Operator:
    """Whoever orders changes of members."""

    def __init__(self, world: JudgedWorld) -> None:
        self._world = world
        self._open: dict[int, str] = {}
        self.count = 0
        self.lost: dict[str, str] = {}  # by host: the member that was on its last lost disk
        self.is_patient = True  # until all faults are over: then a refusal is final

    def __repr__(self) -> str:
        return f"<Operator open={list(self._open.values())}>"

    @property
    def is_done(self) -> bool:
        """Whether all orders were carried out or refused."""
        return not self._open

    def order(self, request: str, refused: Callable[[], object] = lambda: None, **arguments: Any) -> None:
        """Make one of the leader's `MemberRequests`; `refused` is called if that is impossible."""
        self.count += 1
        arguments |= {"name": self._called(arguments["name"]), "order": f"order {self.count}"}

        async def carry_out(engine: Engine) -> None:
            await MemberRequests(engine).requests[request](**arguments)

        self._open[self.count] = f"{request} {arguments['name']}"
        self._ask(self.count, carry_out, refused)

    def _called(self, own_id: str) -> str:
        """Return what people call a member: by its name, unless another one has the same."""
        newest = self._world.raft_checks.electorate.newest
        member = None if newest is None else newest.find(own_id)
        names = [] if newest is None else [each.name for each in newest.members]
        return own_id if member is None or names.count(member.name) > 1 else member.name

    def wait_for_healing(self, own_id: str) -> None:
        """Nothing else may be lost until a new replica has taken the place of a member."""
        self.count += 1
        self._open[self.count] = f"{own_id} heals"
        self._look_for_healing(self.count, own_id)

    def _look_for_healing(self, number: int, own_id: str) -> None:
        for host in self._world.replicas.values():
            if host.server is not None and host.view is not None and host.view.is_ready_leader:
                _, membership, is_committed = members_of(host.server)
                if is_committed and membership.is_settled and membership.find(own_id) is None:
                    self._world.trace("operator", f"{self._open.pop(number)}: done")
                    return
        self._world.scheduler.after(ASK_AGAIN_S, self._look_for_healing, number, own_id)

    def _ask(self, number: int, order: _Order, refused: Callable[[], object]) -> None:
        if number not in self._open:
            return
        if not self.is_patient:
            self._send_strangers_away()
        for host in list(self._world.replicas.values()):
            if host.view is not None and host.process is not None and host.view.is_ready_leader:
                host.process.spawn(self._request(host, number, order, refused))
        self._world.scheduler.after(ASK_AGAIN_S, self._ask, number, order, refused)

    async def _request(
        self, host: JudgedHost, number: int, order: _Order, refused: Callable[[], object]
    ) -> None:
        assert host.view is not None
        try:
            await order(host.view.engine)
        except NotLeaderError:
            return
        except RequestImpossible as refusal:
            if self.is_patient or number not in self._open:
                return
            self._world.trace("operator", f"{self._open.pop(number)}: {refusal}")
            refused()
            return
        if number in self._open:
            self._world.trace("operator", f"{self._open.pop(number)}: done")

    def why_not_settled(self) -> str | None:
        """Return what still has to happen to the members, or None. Raises Violation."""
        if not self.count:
            return None
        if self._open:
            return f"orders {list(self._open.values())}"
        self._send_strangers_away()
        servers = [host.server for host in self._world.replicas.values() if host.server is not None]
        for server in servers:
            own_id, membership, is_committed = members_of(server)
            changing = [member.id for member in membership.members if is_changing(member)]
            if changing or membership.expected or not is_committed:
                return f"{own_id} sees {changing} change, and expects {membership.expected}"
            if {member.id for member in membership.members} != {members_of(each)[0] for each in servers}:
                return f"{own_id} sees the members {[member.id for member in membership.members]}"
        wrong = self._world.told_to_leave - self._world.raft_checks.electorate.removed
        if wrong:
            raise Violation("told when it is certain", f"{sorted(wrong)} were told that they are removed")
        return None

    def _send_strangers_away(self) -> None:
        """End replicas whose order to join was withdrawn with the member that they were to replace."""
        known: set[str] = set()
        newest = self._world.raft_checks.electorate.newest
        for host in self._world.replicas.values():
            if host.server is not None and host.view is not None and host.view.is_ready_leader:
                _, membership, is_committed = members_of(host.server)
                if not is_committed or self._open or membership != (newest or membership):
                    return  # a deposed leader does not know who has joined since
                known |= {member.id for member in membership.members}
                known |= {former.id for former in membership.removed}
                known |= {each.peer_address for each in membership.expected}
        for host in list(self._world.replicas.values()):
            if not known or not host.join or host.view is None:
                continue
            is_healing = newest is not None and newest.find(host.given_up) is not None
            if not is_healing and not known & {host.view.name, host.address}:
                self._world.trace("operator", f"{host.name} is not needed")
                host.leave()


def _may_go(world: JudgedWorld, host: JudgedHost) -> bool:
    """Whether a machine may leave the cluster (invariant 3)."""
    settings = world.scenario.settings
    return host.name != f"r{1 + world.scenario.seed % settings.replicas}"


def change_members(nemesis: Nemesis, fault: Fault) -> None:
    """See `ACTIONS`."""
    ACTIONS[str(fault.options["action"])](nemesis.world, nemesis, fault)


def _newcomer(world: JudgedWorld, replica: str | None = None) -> JudgedHost | None:
    """Return a host that has not been used, ready to join."""
    host = world.take_spare()
    if host is not None:
        host.replica = replica or host.name
        join_others(world, host)
    return host


def join_others(world: JudgedWorld, host: JudgedHost) -> None:
    """From its next start on, a replica joins the cluster of all others."""
    host.join = ",".join(each.address for each in world.replicas.values() if each is not host)
    host.peers = None


def _add(world: JudgedWorld, nemesis: Nemesis, fault: Fault) -> None:
    host = _newcomer(world)
    if host is None:
        return
    learner = bool(fault.options.get("learner"))
    world.operator.order("member_add", host.leave, name=host.replica, address=host.address, learner=learner)
    host.start()


def _remove(world: JudgedWorld, nemesis: Nemesis, fault: Fault) -> None:
    host = nemesis.choose(fault.target)
    own_id = _id_of(host)
    if own_id is not None and len(world.replicas) > 1 and _may_go(world, host):
        world.operator.order("member_remove", name=own_id)
        if (lost := world.operator.lost.pop(host.name, None)) is not None:
            # If it had not taken that one's place yet, that one would stay a member for ever.
            world.operator.order("member_remove", name=lost)


def _replace(world: JudgedWorld, nemesis: Nemesis, fault: Fault) -> None:
    """Another machine takes the place of a replica that runs."""
    old = nemesis.choose(fault.target)
    own_id = _id_of(old)
    if own_id is None or not _may_go(world, old):
        return
    host = _newcomer(world, old.replica)
    if host is None:
        return
    world.operator.order("member_replace", host.leave, name=own_id, address=host.address)
    host.start()


def _lose_disk(world: JudgedWorld, nemesis: Nemesis, fault: Fault) -> None:
    """A disk is lost for good, and its machine takes its own place with an empty one."""
    host = nemesis.choose(fault.target)
    own_id = _id_of(host)
    if own_id is None or host.excuse is not None or not survives_a_loss(world, own_id):
        return
    world.trace("fault", f"{own_id} loses its disk")
    host.heals = False
    host.lose_disk(fault.last_ms / 1000)
    world.operator.lost[host.name] = own_id
    join_others(world, host)
    # If it was no member yet, that is refused, and it joins as it was to do before.
    world.operator.order("member_replace", name=own_id, address=host.address)
    world.operator.wait_for_healing(own_id)  # the order is carried out before a new replica has the data


def _lose_folder(world: JudgedWorld, nemesis: Nemesis, fault: Fault) -> None:
    """The disk of a replica is empty at its next start, and nobody does anything about it.

    With the option `two`, another replica loses its disk at the same time, if there are five.
    """
    host = nemesis.choose(fault.target)
    others = [each for each in world.replicas.values() if each is not host and _id_of(each) is not None]
    victims = [host]
    if fault.options.get("two") and len(others) + 1 >= VOTERS_FOR_TWO_LOSSES:
        victims.append(others[int(nemesis.random() * len(others))])
    if not all(heals_by_itself(world, each) for each in victims):
        return
    nemesis.count("members: two folders lost" if len(victims) > 1 else "members: folders lost")

    def lose(host: JudgedHost = host) -> None:
        host.lose_disk(fault.last_ms / 1000)
        host.heals = host.is_new = True

    for each in victims:
        own_id = _id_of(each)
        assert own_id is not None
        lose(each)
        world.operator.wait_for_healing(own_id)
    if again_ms := int(fault.options.get("again_ms", 0)):  # perhaps on the way
        nemesis.later(again_ms / 1000, lambda: _lose_again(world, host, lose))


def heals_by_itself(world: JudgedWorld, host: JudgedHost) -> bool:
    """Whether a replica would get its place back by itself, if it lost its folder now."""
    if not all(other.heals for other in world.replicas.values() if other is not host):
        return False  # one of these may lead then, and leaves that to the operator
    own_id = _id_of(host)
    if own_id is None or host.excuse is not None or not survives_a_loss(world, own_id):
        return False
    assert host.server is not None
    _, membership, _ = members_of(host.server)
    old, folder = membership.find(own_id), host.disk.store.place("/data")
    contact = Contact(host.replica, "", host.address, "", folder)
    # Else its cluster has version 1, or has not noted yet where its folder is.
    return old is not None and may_heal(membership, old, contact)


def _lose_again(world: JudgedWorld, host: JudgedHost, lose: Callable[[], None]) -> None:
    """Lose the folder of a replica that has no vote yet."""
    voters = world.raft_checks.electorate.newest.voters if world.raft_checks.electorate.newest else []
    own_id = _id_of(host)
    if host.is_new or (own_id is not None and "~" in own_id and own_id not in voters):
        lose()


def disks_are_whole(world: JudgedWorld, but: JudgedHost | None = None) -> bool:
    """Whether no replica, but perhaps this one, lacks what was on its disk: the last copy could be lost."""
    newest = world.raft_checks.electorate.newest
    for host in world.replicas.values():
        old_id = host.given_up
        has_its_place = newest is not None and newest.is_settled and newest.find(old_id) is None
        if host is not but and (host.is_damaged or (old_id and not has_its_place)):
            return False
    return world.operator.is_done


def survives_a_loss(world: JudgedWorld, own_id: str) -> bool:
    """Whether a leader sees that no change is under way, and enough voters (invariant 1)."""
    if not disks_are_whole(world):
        return False
    for host in world.replicas.values():
        if host.server is not None and host.view is not None and host.view.is_ready_leader:
            _, membership, is_committed = members_of(host.server)
            is_enough = len(membership.voters) >= VOTERS_FOR_A_LOSS or own_id not in membership.voters
            if is_committed and membership.is_settled and is_enough:
                return True
    return False


def _move_all(world: JudgedWorld, nemesis: Nemesis, fault: Fault) -> None:
    """All replicas end, and start at new addresses. Each knows those of two others."""
    hosts = list(world.replicas.values())
    has_leader = any(host.view is not None and host.view.is_ready_leader for host in hosts)
    if not has_leader or world.operator.why_not_settled() is not None:
        return  # who is expected at an address must come from there, and a leader knows who is expected
    for host in hosts:
        host.port += 10
    for number, host in enumerate(hosts):
        known = [hosts[(number + step) % len(hosts)] for step in (1, 2)]
        host.peers = {each.replica: each.address for each in known if each is not host}
        if host.join:
            host.join = known[0].address
        host.crash(power=False, down_s=fault.last_ms / 1000 * (0.5 + nemesis.random()))


def _crash_half_way(world: JudgedWorld, nemesis: Nemesis, fault: Fault) -> None:
    """A leader crashes when it has told so many others of a change, and stays down for long."""
    for host in list(world.replicas.values()):
        crash = partial(host.crash_now, power=True, down_s=fault.last_ms / 1000)
        nemesis.trap_message("send:members", host, int(fault.options.get("nth", 2)), crash)


def _id_of(host: JudgedHost) -> str | None:
    return None if host.server is None or host.view is None else host.view.name


ACTIONS: Final[dict[str, Callable[[JudgedWorld, Nemesis, Fault], None]]] = {
    "add": _add,
    "remove": _remove,
    "replace": _replace,
    "lose_disk": _lose_disk,
    "lose_folder": _lose_folder,
    "move_all": _move_all,
    "crash_half_way": _crash_half_way,
}
