"""Other releases, which replicas of the simulation run beside this one, and the faults that mix them.

The release to come has one more operation, `Mark`, which its leaders log on command. The first release is the
present code, without what came after it.

Invariants:
  1. A replica of the first release meets no entry, file or message that it does not know, unless it came back
     after the version rose.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Final

import msgpack

from raftcoord.machine import Machine
from raftcoord.machine.cluster import MachineError
from raftcoord.machine.outcome import OK, Applied, Result
from raftcoord.objects.kinds import KINDS
from raftcoord.peers import messages as m
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.frames import FrameError
from raftcoord.protocol.operation import LeaderOperation
from raftcoord.protocol.requests import Command, version_needed
from raftcoord.protocol.versions import THIS_RELEASE, Release
from raftcoord.storage.errors import FatalError
from raftcoord.storage.journal.batch_format import PLAIN
from raftcoord.storage.journal.segment import StoredSegment, segment_number
from raftcoord.testing.simulation.scenarios.scenario import Fault
from raftcoord.testing.world.faulty_disk import FaultyDisk
from raftcoord.testing.world.violation import Violation

if TYPE_CHECKING:
    from raftcoord.server.replica import ReplicaServer
    from raftcoord.testing.simulation.checked_host import CheckedHost
    from raftcoord.testing.simulation.checked_world import CheckedWorld

RELEASE_FAULTS: Final = frozenset({"install", "upgrade", "mark"})
FIRST_RELEASE: Final = Release("0.1.0", THIS_RELEASE.first_releases[:1])
NEXT_RELEASE: Final = Release("next", (*THIS_RELEASE.first_releases, "next"))
RELEASES: Final = {"first": FIRST_RELEASE, "this": THIS_RELEASE, "next": NEXT_RELEASE}
# Its members learn by the profile whether a replica knows these.
_NEGOTIATED_MESSAGES: Final = frozenset({m.BOOT_IDS, m.BOOT_ID_STORED, m.READ_INDEX, m.READ_INDEX_REPLY})
_UNKNOWN_TO_FIRST: Final = frozenset({m.LOG_REPAIRED, m.SNAPSHOT_REFUSED}) | _NEGOTIATED_MESSAGES


class Mark(LeaderOperation[int], tag=9000):
    """Count the marks. Answers with their number."""

    since: ClassVar[int] = NEXT_RELEASE.max_version


class NextMachine(Machine):
    """The state machine of the next release."""

    def __init__(self) -> None:
        super().__init__(KINDS, NEXT_RELEASE)

    def clear(self) -> None:
        super().clear()
        self._leader_handlers[Mark] = self._mark

    def _mark(self, operation: Mark) -> Result:
        facts = self._context.metadata
        facts["marks"] = facts.get("marks", 0) + 1
        return OK, facts["marks"]


class FirstMachine(Machine):
    """The state machine of the first release."""

    def __init__(self) -> None:
        super().__init__(KINDS, FIRST_RELEASE)

    def apply(self, now_ms: int, commands: list[Command[Any]]) -> Applied:
        """See `Machine.apply`."""
        for command in commands:
            if (
                isinstance(command.operation, RaiseVersion)
                and command.operation.version > self.release.max_version
            ):
                break  # it stops there, and says which release it needs
            if version_needed(command.operation) > self.release.max_version:
                raise MachineError(f"raftcoord {self.release.name} does not know {command.operation}")
        return super().apply(now_ms, commands)


def machine_of(release: Release) -> Machine:
    """Return an empty machine of a release."""
    if release is FIRST_RELEASE:
        return FirstMachine()
    return NextMachine() if release is NEXT_RELEASE else Machine(KINDS, release)


def refuse_newer_files(files: Mapping[str, bytes], version: int) -> None:
    """Do what the first release does with a journal that has files of the second format.

    Args:
        version: that of the cluster.

    Raises:
        FatalError: there are some, as there may be now.
        Violation: there are some, though the version has not risen.
    """
    newer = _newer_files(files)
    if newer and version <= FIRST_RELEASE.max_version:
        raise Violation(
            "releases mix", f"the version has not risen, and the first release cannot read {newer}"
        )
    if newer:
        raise FatalError(FIRST_RELEASE.upgrade_message(THIS_RELEASE.first_releases[1], version))


def _newer_files(files: Mapping[str, bytes]) -> list[str]:
    copy, newer = FaultyDisk(), []
    copy.put(dict(files))
    for path in files:
        directory, _, name = path.rpartition("/")
        number = segment_number(name)
        if number is not None:
            with (
                contextlib.suppress(ValueError),
                contextlib.closing(StoredSegment(disk=copy, directory=directory, number=number)) as stored,
            ):
                if stored.format > PLAIN:
                    newer.append(path)
    return newer


def emulate_first_release(server: ReplicaServer, fail: Callable[[Violation], None]) -> None:
    """Have a replica that has just recovered say and understand no more than the first release does."""
    engine = server._engine
    handshake, peer_message = engine._transport.handshake, engine.peer_message
    make_profile, make_blank = handshake.make_hello, handshake.make_anonymous_hello

    def without_later_fields(packed: bytes) -> bytes:
        fields = msgpack.unpackb(packed)
        for name in ("witness", "knows_tls", "wants_tls", "certificate", "folder", "awaits"):
            del fields[name]
        first: bytes = msgpack.packb(fields)
        return first

    def first_hello(*args: Any, **options: Any) -> tuple[bytes, int]:
        packed, epoch = make_profile(*args, **options)
        return without_later_fields(packed), epoch

    def first_blank(**options: Any) -> bytes:
        return without_later_fields(make_blank(**options))

    def first_message(peer: str, envelope: m.Envelope) -> None:
        kind = envelope["body"]["type"]
        if kind in _NEGOTIATED_MESSAGES:
            fail(Violation("releases mix", f"{peer} sends {kind} to a replica of the first release"))
        if kind in _UNKNOWN_TO_FIRST:
            raise FrameError(f"unknown type {kind!r}")
        peer_message(peer, envelope)

    setattr(handshake, "make_hello", first_hello)  # noqa: B010
    setattr(handshake, "make_anonymous_hello", first_blank)  # noqa: B010
    setattr(handshake, "check_certificate", lambda *args, **options: None)  # noqa: B010
    setattr(engine, "peer_message", first_message)  # noqa: B010
    setattr(engine._configuration.boot_id_relay, "announce_boot_id", lambda connected: None)  # noqa: B010
    setattr(engine._follower_reads, "add", lambda token: False)  # noqa: B010


class ReleaseFaults:
    """The part of the nemesis that installs releases, and uses what they bring."""

    _world: CheckedWorld
    _replica: Callable[[str], CheckedHost]
    count: Callable[[str], None]

    def install(self, fault: Fault) -> None:
        """Install a release on a replica."""
        self._replica(fault.target).install(RELEASES[fault.options["release"]])

    def install_everywhere(self) -> None:
        """Bring all replicas to the newest release of the run: a cluster whose version rose needs it."""
        hosts = self._world.replicas.values()
        newest = max((host.newest_release for host in hosts), key=lambda release: release.max_version)
        for host in hosts:
            host.install(newest)

    def upgrade(self, fault: Fault) -> None:
        """An operator raises the version, if that is possible."""
        self._replica("leader").request(self._raise_version)

    async def _raise_version(self, server: ReplicaServer) -> None:
        response = await server.gateway.admin.requests["upgrade"](False)
        if response["after"] > response["before"]:
            self.count(f"upgrade: from {response['before']} to {response['after']}")

    def mark(self, fault: Fault) -> None:
        """A leader of the next release logs what only that release knows, as soon as it may."""
        host = self._replica("leader")
        if host.running_release is NEXT_RELEASE:
            host.request(lambda server: server.gateway.proposer.apply(Mark()))
