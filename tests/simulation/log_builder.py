"""A builder for logs: applies commands to a real state machine, and can falsify the results."""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from raftcoord.machine import Applied, Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import OpenSession
from raftcoord.protocol.values import pack_value
from raftcoord.protocol.versions import THIS_RELEASE
from simulator.checks.oracle import Oracle

Falsify = Callable[[Applied], object]
Answer = tuple[int, Any]

V, Q, L = b"v", b"q", b"l"  # names of a variable, a queue and a lock
ONE, TWO, THREE = (pack_value(number) for number in (1, 2, 3))
OK: Final = int(Code.OK)
WAITING: Final = (int(Code.WAITING), None)

_encode: Final = msgspec.msgpack.Encoder().encode


def entry(*commands: Command[Any], now_ms: int = 0) -> bytes:
    """Return the payload of a log entry."""
    return _encode((now_ms, commands))


def raising() -> Command[Any]:
    """Return the command that raises the cluster version, as a bootstrap does."""
    return Command(0, 0, 0, RaiseVersion(THIS_RELEASE.max_version, THIS_RELEASE.name))


def opening(number: int) -> Command[Any]:
    """Return the command that opens a session."""
    return Command(0, 0, 0, OpenSession(number.to_bytes(16, "big"), 5000, f"c{number}"))


class Log:
    """A state machine and the oracle that observes it."""

    def __init__(self, sessions: int = 2) -> None:
        self.machine = Machine(KINDS)
        self.oracle = Oracle()
        self.index = 1
        self.sequence = 0
        self.oracle.apply_no_op(1)
        self.add(raising())
        self.sessions = [self.add(opening(number)).results[0][1] for number in range(sessions)]

    def add(
        self, *commands: Command[Any], falsify: Falsify = lambda applied: None, now_ms: int = 0
    ) -> Applied:
        """Apply an entry. Raises Violation if the oracle rejects the result."""
        self.index += 1
        payload = entry(*commands, now_ms=now_ms)
        applied = self.machine.apply_entry(payload)
        falsify(applied)
        self.oracle.apply_entry(self.index, payload, applied)
        return applied

    def command(self, session: int, operation: Operation[Any], acked: Any = 0) -> Command[Any]:
        """Return a new command for the nth session."""
        self.sequence += 1
        return Command(self.sessions[session], self.sequence, acked, operation)

    def do(
        self,
        session: int,
        operation: Operation[Any],
        acked: Any = 0,
        falsify: Falsify = lambda applied: None,
    ) -> Answer:
        """Apply an entry with one new command, and return its result."""
        return self.add(self.command(session, operation, acked), falsify=falsify).results[0]

    @property
    def key(self) -> tuple[int, int]:
        """The session id and sequence number of the first session's latest command."""
        return self.sessions[0], self.sequence
