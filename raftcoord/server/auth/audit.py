"""The audit log: who was refused what, and who has changed tokens, members or the cluster.

Each entry is a dict of plain values, and `raftcoord serve` writes them as JSON lines. It has the names of
objects, but no value, and no secret.

Invariants:
  1. Every request of an operator that changes something has an entry, and every refusal counts in one.
  2. Refusals of one host for one reason make one entry in `COUNTED_S`, which says how many there were. Beyond
     `COUNTED_MAX` of these in that time, the rest have one entry in common. So nobody fills the file.
  3. What is noted for `raftcoord auth` is bounded: beyond `NOTES_MAX`, only the entry is written.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from typing import Any, Final

import msgspec

from raftcoord.protocol.operation import Needs, Operation, name_of
from raftcoord.protocol.permissions import needed_by
from raftcoord.runtime.load_shedding import of_busiest_host

audit_logger = logging.getLogger("raftcoord.audit")

OPERATOR: Final = "operator"  # the event of what administrators do
NOTES_MAX: Final = 1000
REFUSALS_MAX: Final = 50
COUNTED_S: Final = 60.0
COUNTED_MAX: Final = 50
ARGUMENTS_LENGTH_MAX: Final = 4000  # of a request in its entry, as text
OTHERS: Final = "others"  # in place of their addresses


class _Counted(msgspec.Struct):
    """Refusals of one host for one reason: the last one, and how many have no entry yet."""

    written_at: float
    entry: dict[str, Any]
    count: int = 0


class _Refusal(msgspec.Struct):
    """The last one of its kind, by the time of the event loop, and how many there were."""

    at: float
    host: str
    times: int


class Audit:
    """Writes the entries of one replica.

    Args:
        all_writes: also note every change of an object.

    Attributes:
        notes: who would be refused what if the cluster was closed, and how often: [who, what is missing].
        refusals: the last ones, by [token, or else who it was, what, what is missing]. If there are too many,
            the host with most of them loses the oldest one.
        refusals_total: how many there were.
    """

    def __init__(self, *, all_writes: bool = False) -> None:
        self.all_writes = all_writes
        self.notes: dict[tuple[str, str], int] = {}
        self.refusals: OrderedDict[tuple[str, str, str, str], _Refusal] = OrderedDict()
        self.refusals_total = 0
        self._counted: dict[tuple[str, ...], _Counted] = {}  # in the order in which they were written
        self._timer: asyncio.TimerHandle | None = None

    def __repr__(self) -> str:
        return f"<Audit all_writes={self.all_writes} notes={len(self.notes)}>"

    def refused(self, bearer: str, peer: str, what: str, missing: str) -> None:
        """A client was refused."""
        self.refusals_total += 1
        host, now = _host_of(peer), asyncio.get_running_loop().time()
        refusal = bearer, "" if bearer else peer, what, missing
        before = self.refusals.pop(refusal, None)
        self.refusals[refusal] = _Refusal(now, host, before.times + 1 if before else 1)
        if len(self.refusals) > REFUSALS_MAX:
            oldest = of_busiest_host(self.refusals.values())[0]
            del self.refusals[next(key for key, each in self.refusals.items() if each is oldest)]
        self._count(("refused", host, what, missing), bearer, peer, what=what, missing=missing)

    def would_refuse(self, bearer: str, who: str, missing: str) -> None:
        """A client would be refused if the cluster was closed."""
        note = f"token {bearer!r}" if bearer else who, missing
        if note not in self.notes:
            self._count(("would_refuse", _host_of(who), missing), bearer, who, missing=missing)
            if len(self.notes) >= NOTES_MAX:
                return
        self.notes[note] = self.notes.get(note, 0) + 1

    def _count(self, key: tuple[str, ...], bearer: str, peer: str, **more: str) -> None:
        """Write an entry for a refusal at once if it is the first one of its kind, else with the others."""
        event = key[0]
        if key not in self._counted and len(self._counted) >= COUNTED_MAX:
            key, bearer, peer, more = (event, OTHERS), "", OTHERS, dict.fromkeys(more, "")
        entry = {"event": event, "token": bearer, "peer": peer, **more}
        counted = self._counted.get(key)
        if counted is None:
            loop = asyncio.get_running_loop()
            self._counted[key] = _Counted(loop.time(), entry)
            _write(entry | {"count": 1})
            if self._timer is None:
                self._timer = loop.call_later(COUNTED_S, self._write_counted)
        else:
            counted.entry, counted.count = entry, counted.count + 1

    def _write_counted(self) -> None:
        """Write an entry for each kind whose last one is old enough, and forget those without any since."""
        loop, self._timer = asyncio.get_running_loop(), None
        now = loop.time()
        for key, counted in list(self._counted.items()):
            if now < counted.written_at + COUNTED_S:
                self._timer = loop.call_at(counted.written_at + COUNTED_S, self._write_counted)
                return
            del self._counted[key]
            if counted.count:
                _write(counted.entry | {"count": counted.count})
                self._counted[key] = _Counted(now, counted.entry)
        if self._counted:
            self._timer = loop.call_later(COUNTED_S, self._write_counted)

    def close(self) -> None:
        """Write what was counted, and count no more."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        counted, self._counted = self._counted, {}
        for each in counted.values():
            if each.count:
                _write(each.entry | {"count": each.count})

    def asked(self, bearer: str, peer: str, request: str, arguments: list[Any], outcome: str) -> None:
        """A request of an operator has ended."""
        shown = loggable(arguments)
        if (length := len(repr(shown))) > ARGUMENTS_LENGTH_MAX:
            shown = [f"<{length} characters>"]
        _write(
            {
                "event": OPERATOR,
                "token": bearer,
                "peer": peer,
                "request": request,
                "arguments": shown,
                "outcome": outcome,
            }
        )

    def wrote(self, bearer: str, peer: str, session: int, operation: Operation[Any], code: int) -> None:
        """A client has changed an object, or tried to."""
        names = [needed.grant for needed in needed_by(operation) if needed.needs is Needs.WRITE]
        kind = name_of(type(operation))
        entry = {"event": "write", "token": bearer, "peer": peer, "session": session}
        _write(entry | {"operation": kind, "names": names, "code": code})


def _write(entry: dict[str, Any]) -> None:
    if audit_logger.isEnabledFor(logging.INFO):
        audit_logger.info("%s", entry)


def _host_of(peer: str) -> str:
    """Return the address in "name at host", "host:port" or "host"."""
    host = peer.rpartition(" at ")[2]
    return host if host.endswith("]") or ":" not in host else host.rpartition(":")[0]


def loggable(arguments: list[Any]) -> list[Any]:
    """Return what an operator has sent, without secrets: all of these are bytes."""
    return [
        f"<{len(each)} bytes>" if type(each) is bytes else loggable(each) if type(each) is list else each
        for each in arguments
    ]
