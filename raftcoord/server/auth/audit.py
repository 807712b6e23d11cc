"""The audit log: who was refused what, and who has changed tokens, members or the cluster.

Each entry is a dict of plain values, and `raftcoord serve` writes them as JSON lines. It has the names of
objects, but no value, and no secret.

Invariants:
  1. Every request of an operator that changes something has an entry, and every refusal counts in one.
  2. Refusals of one host for one reason make one entry in `AGGREGATION_WINDOW_S`, which says how many there were. Beyond
     `AGGREGATES_MAX` of these in that time, the rest have one entry in common. So nobody fills the file.
  3. What is noted for `raftcoord auth` is bounded: beyond `PERMISSIVE_DENIALS_MAX`, only the entry is written.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from typing import Any, Final

import msgspec

from raftcoord.protocol.operation import Needs, Operation, name_of
from raftcoord.protocol.permissions import required_permissions
from raftcoord.runtime.load_shedding import from_busiest_host

audit_logger = logging.getLogger("raftcoord.audit")

ADMIN_EVENT: Final = "operator"  # the event of what administrators do
PERMISSIVE_DENIALS_MAX: Final = 1000
RECENT_DENIALS_MAX: Final = 50
AGGREGATION_WINDOW_S: Final = 60.0
AGGREGATES_MAX: Final = 50
ARGUMENTS_LENGTH_MAX: Final = 4000  # of a request in its entry, as text
OTHERS: Final = "others"  # in place of their addresses


class _Aggregate(msgspec.Struct):
    """Refusals of one host for one reason: the last one, and how many have no entry yet."""

    written_at: float
    entry: dict[str, Any]
    count: int = 0


class _Denial(msgspec.Struct):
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
        self.permissive_denials: dict[tuple[str, str], int] = {}
        self.recent_denials: OrderedDict[tuple[str, str, str, str], _Denial] = OrderedDict()
        self.denials_total = 0
        self._aggregates: dict[tuple[str, ...], _Aggregate] = {}  # in the order in which they were written
        self._timer: asyncio.TimerHandle | None = None

    def __repr__(self) -> str:
        return f"<Audit all_writes={self.all_writes} notes={len(self.permissive_denials)}>"

    def record_denial(self, principal: str, peer: str, what: str, missing: str) -> None:
        """A client was refused."""
        self.denials_total += 1
        host, now = _host_of(peer), asyncio.get_running_loop().time()
        denial_key = principal, "" if principal else peer, what, missing
        previous = self.recent_denials.pop(denial_key, None)
        self.recent_denials[denial_key] = _Denial(now, host, previous.times + 1 if previous else 1)
        if len(self.recent_denials) > RECENT_DENIALS_MAX:
            oldest = from_busiest_host(self.recent_denials.values())[0]
            del self.recent_denials[next(key for key, each in self.recent_denials.items() if each is oldest)]
        self._aggregate(("refused", host, what, missing), principal, peer, what=what, missing=missing)

    def record_permissive_denial(self, principal: str, client: str, missing: str) -> None:
        """A client would be refused if the cluster was closed."""
        denial_key = f"token {principal!r}" if principal else client, missing
        if denial_key not in self.permissive_denials:
            self._aggregate(("would_refuse", _host_of(client), missing), principal, client, missing=missing)
            if len(self.permissive_denials) >= PERMISSIVE_DENIALS_MAX:
                return
        self.permissive_denials[denial_key] = self.permissive_denials.get(denial_key, 0) + 1

    def _aggregate(self, key: tuple[str, ...], principal: str, peer: str, **fields: str) -> None:
        """Write an entry for a refusal at once if it is the first one of its kind, else with the others."""
        event = key[0]
        if key not in self._aggregates and len(self._aggregates) >= AGGREGATES_MAX:
            key, principal, peer, fields = (event, OTHERS), "", OTHERS, dict.fromkeys(fields, "")
        entry = {"event": event, "token": principal, "peer": peer, **fields}
        aggregate = self._aggregates.get(key)
        if aggregate is None:
            loop = asyncio.get_running_loop()
            self._aggregates[key] = _Aggregate(loop.time(), entry)
            _write(entry | {"count": 1})
            if self._timer is None:
                self._timer = loop.call_later(AGGREGATION_WINDOW_S, self._flush_aggregates)
        else:
            aggregate.entry, aggregate.count = entry, aggregate.count + 1

    def _flush_aggregates(self) -> None:
        """Write an entry for each kind whose last one is old enough, and forget those without any since."""
        loop, self._timer = asyncio.get_running_loop(), None
        now = loop.time()
        for key, aggregate in list(self._aggregates.items()):
            if now < aggregate.written_at + AGGREGATION_WINDOW_S:
                self._timer = loop.call_at(
                    aggregate.written_at + AGGREGATION_WINDOW_S, self._flush_aggregates
                )
                return
            del self._aggregates[key]
            if aggregate.count:
                _write(aggregate.entry | {"count": aggregate.count})
                self._aggregates[key] = _Aggregate(now, aggregate.entry)
        if self._aggregates:
            self._timer = loop.call_later(AGGREGATION_WINDOW_S, self._flush_aggregates)

    def close(self) -> None:
        """Write what was counted, and count no more."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        aggregates, self._aggregates = self._aggregates, {}
        for aggregate in aggregates.values():
            if aggregate.count:
                _write(aggregate.entry | {"count": aggregate.count})

    def record_admin_request(
        self, principal: str, peer: str, request: str, arguments: list[Any], outcome: str
    ) -> None:
        """A request of an operator has ended."""
        redacted = redact_arguments(arguments)
        if (length := len(repr(redacted))) > ARGUMENTS_LENGTH_MAX:
            redacted = [f"<{length} characters>"]
        _write(
            {
                "event": ADMIN_EVENT,
                "token": principal,
                "peer": peer,
                "request": request,
                "arguments": redacted,
                "outcome": outcome,
            }
        )

    def record_write(
        self, principal: str, peer: str, session: int, operation: Operation[Any], code: int
    ) -> None:
        """A client has changed an object, or tried to."""
        names = [needed.pattern for needed in required_permissions(operation) if needed.needs is Needs.WRITE]
        kind = name_of(type(operation))
        entry = {"event": "write", "token": principal, "peer": peer, "session": session}
        _write(entry | {"operation": kind, "names": names, "code": code})


def _write(entry: dict[str, Any]) -> None:
    if audit_logger.isEnabledFor(logging.INFO):
        audit_logger.info("%s", entry)


def _host_of(peer: str) -> str:
    """Return the address in "name at host", "host:port" or "host"."""
    host = peer.rpartition(" at ")[2]
    return host if host.endswith("]") or ":" not in host else host.rpartition(":")[0]


def redact_arguments(arguments: list[Any]) -> list[Any]:
    """Return what an operator has sent, without secrets: all of these are bytes."""
    return [
        f"<{len(each)} bytes>"
        if type(each) is bytes
        else redact_arguments(each)
        if type(each) is list
        else each
        for each in arguments
    ]
