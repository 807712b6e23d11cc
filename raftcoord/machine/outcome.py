"""The outcome of a batch: plain values, no behaviour."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, NamedTuple, TypeAlias

import msgspec

from raftcoord.protocol.errors import Code

Result: TypeAlias = tuple[int, Any]  # code, payload

DONE: Result = (int(Code.OK), None)
WAITING: Result = (int(Code.WAITING), None)
STALE: Result = (int(Code.STALE), None)  # a late duplicate, whose answer was confirmed before
CANCELLED: Result = (int(Code.CANCELLED), None)
HELD: Result = (int(Code.HELD), None)
NOT_HOLDER: Result = (int(Code.NOT_HOLDER), None)
UPGRADE_NEEDED: Result = (int(Code.UPGRADE_NEEDED), None)
BEHIND: Result = (int(Code.NOT_LEADER), None)  # this state is older than the question
OK = int(Code.OK)


class Completed(NamedTuple):
    """A registered wait has its final answer."""

    session: int
    sequence: int
    code: int
    payload: Any


class SessionView(NamedTuple):
    """The part of a session for the leader's session clock and for status."""

    id: int
    ttl_ms: int
    client_name: str
    nonce: bytes  # the client proves with it that the session is its own
    token: str = ""  # by whose bearer it was opened; only he attaches to it again


class HashCheckStarted(NamedTuple):
    """A comparison of the replicas begins: the state at its point, in slices; None: this replica skips it."""

    number: int
    slices: Generator[bytes] | None


class HashCheckFinished(NamedTuple):
    """A comparison has ended: the hash that a majority has, and how many replicas have another one."""

    number: int
    digest: bytes
    different: int


class Applied(msgspec.Struct):
    """The outcome of one batch: a result per command, and effects in log order."""

    results: list[Result] = []
    completed: list[Completed] = []
    opened: list[SessionView] = []
    ended: list[int] = []
    changed: list[bytes] = []  # objects that followers may read; may be repeated
    changed_schedules: list[bytes] = []  # schedules for which the leader has to see when they are due
    hash_checks: list[HashCheckStarted | HashCheckFinished] = []
    invalidated_principals: list[str] = []  # names of tokens; who proved one must do so again
