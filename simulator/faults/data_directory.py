"""Data directory faults: a rollback to an old copy, and a twin process that runs on a copy.

Neither replica may ever participate. With the option `heals`, a rolled-back replica rejoins as a new member.
With `hides`, one of five replicas misses the later boot, and is the only peer that the old copy can reach.

Invariants:
  1. An old copy is started only if every other replica has seen a later boot id, since the rollback is
     otherwise undetectable. (With `hides`, one replica that has seen it can be asked indirectly.) The copy is
     restarted repeatedly, as a service manager would do.
  2. A twin runs only in scenarios without other faults, so the original replica is responsive.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING

from raftcoord.peers import messages as m
from raftcoord.peers.messages import Message, to_envelope
from raftcoord.server.replica import ReplicaServer
from raftcoord.storage.metadata_file import write_fields
from raftcoord.storage.rejoin import ARCHIVE_DIRECTORY
from raftcoord.testing.world.violation import Violation
from simulator.checked_host import CheckedHost
from simulator.faults.bit_rot import BOOT_HISTORY_PATH, IDENTITY_PATH
from simulator.faults.images import fields_of, has_seen_later_boot, membership_in
from simulator.scenarios.scenario import Fault

if TYPE_CHECKING:
    from simulator.faults.nemesis import Nemesis

_PARTICIPATION_MESSAGES = frozenset(
    {m.VOTE_REQUEST, m.VOTE_REPLY, m.APPEND, m.APPEND_REPLY, m.PRE_VOTE_REPLY}
)


def forbid_participation(host: str, server: ReplicaServer, fail: Callable[[Violation], None]) -> None:
    """Patch a replica to fail the run as soon as it votes, acknowledges, campaigns or leads."""
    transport = server._engine._transport
    send = transport.send

    def watched(peer: str, message: Message) -> None:
        envelope = to_envelope(message)
        if envelope["body"]["type"] in _PARTICIPATION_MESSAGES:
            text = f"{host} must stay inactive, but sends {envelope['body']!r:.200} to {peer}"
            fail(Violation("rollback detection", text))
        send(peer, message)

    setattr(transport, "send", watched)  # noqa: B010


def roll_back_directory(nemesis: Nemesis, fault: Fault) -> None:
    """Copy a replica's data directory while it is down, let the replica run, and restore the copy later."""
    host = nemesis.choose_replica(fault.target)
    if host.view is None or host.is_healing:
        return
    host.crash(power=True, down_s=0.05)
    if fault.options.get("hides"):
        nemesis.isolate(host.name, [_others(nemesis, host)[-1].name], fault.last_ms)
    copy = host.disk.store.contents()
    nemesis.later(fault.last_ms / 1000, partial(_restore_old_copy, nemesis, host, copy, fault))


def _others(nemesis: Nemesis, host: CheckedHost) -> list[CheckedHost]:
    return [other for other in nemesis.world.replicas.values() if other is not host]


def _restore_old_copy(nemesis: Nemesis, host: CheckedHost, copy: dict[str, bytes], fault: Fault) -> None:
    others, hides = _others(nemesis, host), bool(fault.options.get("hides"))
    if hides:
        others.pop()  # this replica was isolated, and missed the later boot
    own_id = fields_of(copy, IDENTITY_PATH)["id"]
    witnesses = [other for other in others if has_seen_later_boot(other.disk.store.contents(), own_id, copy)]
    # Manual: a rollback is undetectable if peers missed the later boot, or if the copy is the only voter.
    is_known = (bool(witnesses) if hides else witnesses == others) and membership_in(copy).voters != [own_id]
    if (
        host.view is None
        or host.view.name != own_id
        or not is_known
        or not nemesis.world.healing.is_covered(host)
    ):
        return
    nemesis.world.trace("fault", f"{host.name} is rolled back to an old data directory")
    nemesis.count("older_folder: put back")
    host.crash(power=True, down_s=0.05)
    newest, heals = host.disk.store.contents(), host.heals
    host.keep_image()
    host.disk.put(copy)
    if fault.options.get("heals"):
        nemesis.count("older_folder: heals")
        nemesis.world.healing.on_rolled_back(host)
        return
    host.must_stay_inactive, host.heals = True, False
    if hides:
        nemesis.world.network.reset(host.name, witnesses[0].name)  # so that it knows the link is down
        nemesis.isolate(host.name, [witnesses[0].name], fault.last_ms)
        for other in others:
            if other is not witnesses[0]:
                other.crash(power=False, down_s=fault.last_ms / 1000 + 0.1)

    def undo() -> None:
        host.crash(power=True, down_s=0.05)
        starts = fields_of(host.keep_image(), BOOT_HISTORY_PATH)["starts"]
        host.disk.put(newest)
        fields = fields_of(newest, BOOT_HISTORY_PATH)  # keep the boot ids that peers saw from the old copy
        write_fields(host.disk.store, BOOT_HISTORY_PATH, fields | {"starts": [*starts, *fields["starts"]]})
        host.must_stay_inactive, host.heals = False, heals

    nemesis.until(fault.last_ms, undo)


def check_boot_id_is_stored(
    host: CheckedHost,
    boot_id: str,
    others: Iterable[CheckedHost],
    has_majority: Callable[..., bool],
) -> None:
    """Check that a quorum has durably stored the boot id of a replica that becomes active again.

    The quorum may be of the replica's own configuration, or of any witness's configuration.

    Raises:
        Violation: too few replicas have the boot id on disk.
    """
    witnesses = [
        replica_id
        for other in others
        for replica_id, newest in _latest_seen_boot_ids(other, host.replica_id)
        if newest == boot_id
    ]
    if not has_majority([host.replica_id, *witnesses], host.replica_id, *witnesses):
        text = f"{host.name} is active again, but only {witnesses} have stored its boot id"
        raise Violation("rollback detection", text)


def _latest_seen_boot_ids(host: CheckedHost, replica_id: str) -> Iterator[tuple[str, str]]:
    """Yield (witness id, last boot id seen of `replica_id`) from a disk, now and before any damage."""
    for image in (host.disk.store.durable_contents(), *host.images):
        for directory in "/data", f"/data/{ARCHIVE_DIRECTORY}":
            if seen := fields_of(image, f"{directory}/starts").get("met", {}).get(replica_id):
                yield fields_of(image, f"{directory}/identity").get("id", host.replica_id), seen[1]


def start_twin(nemesis: Nemesis, fault: Fault) -> None:
    """Start a second process of a replica on another host, with a copy of its data directory."""
    host = nemesis.choose_replica(fault.target)
    if host.view is None:
        return
    twin = nemesis.world.make_host("twin", 99)
    twin.replica, twin.must_stay_inactive = host.replica, True
    others = [other for other in nemesis.world.replicas.values() if other is not host]
    twin.peers = {other.replica: other.address for other in others}
    twin.disk.put(host.disk.store.contents())
    twin.start()
    nemesis.until(fault.last_ms, twin.decommission)
