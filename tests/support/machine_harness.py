"""A test harness for the state machine, with a compact API for sessions.

Commands are encoded as log entries, so a test cannot apply anything that the log could not carry.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

from raftcoord.machine import Applied, Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.protocol.cluster import BeginComparison, RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import ExpireSessions, OpenSession
from raftcoord.protocol.versions import THIS_RELEASE
from simulator.checks.prefix_recount import counted_by_prefix

TTL_MS = 10_000
WATCHED_BYTES_MAX = 5000  # limit on the store size: each batch serializes the store twice


class Client:
    """A session that numbers its commands and acknowledges responses only on request."""

    def __init__(self, harness: Harness, session: int) -> None:
        self.harness = harness
        self.session = session
        self.sequence = 0

    def send(self, operation: Operation[Any], *, acked: int | list[int] = 0) -> tuple[Code, Any]:
        """Apply one new command and return its result."""
        self.sequence += 1
        return self.repeat(self.sequence, operation, acked=acked)

    def repeat(
        self, sequence: int, operation: Operation[Any], *, acked: int | list[int] = 0
    ) -> tuple[Code, Any]:
        """Apply a command with an explicit sequence number."""
        applied = self.harness.apply(Command(self.session, sequence, acked, operation))
        code, payload = applied.results[0]
        return Code(code), payload


class Harness:
    """A state machine and the effects of the commands applied to it."""

    def __init__(self) -> None:
        self.machine = Machine(KINDS)
        self.now_ms = 0
        self.completed: list[tuple[int, int, Code, Any]] = []
        self.opened = 0

    def apply(self, *commands: Command[Any]) -> Applied:
        """Apply one batch."""
        applied = apply_beside_snapshot(self.machine, self.now_ms, *commands)
        self.completed += [(c.session, c.sequence, Code(c.code), c.payload) for c in applied.completed]
        return applied

    def open(self) -> Client:
        """Open a session."""
        self.opened += 1
        hello = OpenSession(self.opened.to_bytes(16, "big"), TTL_MS, f"c{self.opened}")
        return Client(self, self.apply(by_leader(hello)).results[0][1])

    def let_pass(self, milliseconds: int) -> Applied:
        """Advance cluster time by applying an empty batch."""
        self.now_ms += milliseconds
        return self.apply()

    def restore(self) -> None:
        """Replace the state machine with one restored from its snapshot."""
        data = snapshot(self.machine)
        sums = counted_by_prefix(self.machine)
        self.machine = restored(data)
        assert counted_by_prefix(self.machine) == sums
        assert snapshot(self.machine) == data

    def expire(self, *clients: Client) -> Applied:
        """End these sessions with one command."""
        return self.apply(by_leader(ExpireSessions([client.session for client in clients])))

    def take_completed(self) -> list[tuple[int, int, Code, Any]]:
        """Return the effects since the last call."""
        completed, self.completed = self.completed, []
        return completed

    def ask(self, operation: Operation[Any]) -> Any:
        """Serve a read from the state. None means that the read has to wait through the log."""
        answer = self.machine.query(operation)
        return None if answer is None else (Code(answer[0]), answer[1])


def upgraded(harness: Harness, version: int) -> Harness:
    """Raise the cluster version, and return the harness."""
    harness.apply(by_leader(RaiseVersion(version, THIS_RELEASE.first_releases[version - 1])))
    return harness


def by_leader(operation: Operation[Any]) -> Command[Any]:
    """Return a command proposed by the leader rather than by a session."""
    return Command(0, 0, 0, operation)


def apply_beside_snapshot(machine: Machine, now_ms: int, *commands: Command[Any]) -> Applied:
    """Apply a batch during a snapshot, and check that the snapshot does not include it."""
    batch = entry(now_ms, *commands)
    is_comparison = any(isinstance(command.operation, BeginComparison) for command in commands)
    if is_comparison or machine.store_bytes > WATCHED_BYTES_MAX or not machine._context.cow.is_at_rest:
        return machine.apply_entry(batch)
    before, slices = snapshot(machine), machine.begin_snapshot()
    applied = machine.apply_entry(batch)
    assert b"".join(slices) == before, f"a snapshot in progress includes the later commands {commands}"
    return applied


def entry(now_ms: Any, *commands: Any) -> bytes:
    """Return an encoded log entry."""
    return msgspec.msgpack.encode((now_ms, commands))


def snapshot(machine: Machine) -> bytes:
    """Return a complete snapshot."""
    return b"".join(machine.begin_snapshot())


def restored(data: bytes, chunk_bytes: int = 1000) -> Machine:
    """Return a state machine restored from a snapshot that is fed in chunks."""

    def chunks() -> Iterator[bytes]:
        for start in range(0, len(data), chunk_bytes):
            yield data[start : start + chunk_bytes]

    machine = Machine(KINDS)
    machine.restore(chunks())
    return machine
