"""The audit log: records denied requests, and changes to tokens, membership and the cluster.

Each entry is a dict of plain values, which `raftcoord serve` writes as a JSON line. Entries contain object
names, but never values or secrets.

Invariants:
  1. Every admin request that changes something has an entry, and every denial is counted in one.
  2. Denials for the same host and reason are aggregated into one entry with a count per
     `AGGREGATION_WINDOW_S`. Beyond `AGGREGATES_MAX` such groups, the rest share one entry. So a client cannot
     flood the file.
  3. The table that `raftcoord auth` shows is bounded: beyond `PERMISSIVE_DENIALS_MAX`, only the audit entry
     is written.
"""

import asyncio
import logging
from collections import OrderedDict
from typing import Any, Final

import msgspec

from raftcoord.protocol.fenced import unfenced
from raftcoord.protocol.operation import Needs, Operation, name_of
from raftcoord.protocol.permissions import required_permissions
from raftcoord.runtime.load_shedding import from_busiest_host

audit_logger = logging.getLogger("raftcoord.audit")

ADMIN_EVENT: Final = "operator"  # event name of admin requests
PERMISSIVE_DENIALS_MAX: Final = 1000
RECENT_DENIALS_MAX: Final = 50
AGGREGATION_WINDOW_S: Final = 60.0
AGGREGATES_MAX: Final = 50
ARGUMENTS_LENGTH_MAX: Final = 4000  # characters of a request's arguments in its entry
OTHERS: Final = "others"  # replaces the address in the overflow entry


class _Aggregate(msgspec.Struct):
    """Denials for one host and reason: the latest entry, and how many have not been written yet."""

    written_at: float
    entry: dict[str, Any]
    count: int = 0


class _Denial(msgspec.Struct):
    """A repeated denial: its latest event loop time and host, and its count."""

    at: float
    host: str
    times: int


class Audit:
    """Writes a replica's audit entries, and keeps recent denials in memory.

    Args:
        all_writes: also record every write to an object.

    Attributes:
        permissive_denials: counts of what enforced authentication would deny, by (client, missing
            permission).
        recent_denials: the latest denials, by (token, peer if there is no token, request, missing
            permission). When it is full, the oldest denial of the host with the most denials is evicted.
        denials_total: the number of denials since startup.
    """

    def __init__(self, *, all_writes: bool = False) -> None:
        self.all_writes = all_writes
        self.permissive_denials: dict[tuple[str, str], int] = {}
        self.recent_denials: OrderedDict[tuple[str, str, str, str], _Denial] = OrderedDict()
        self.denials_total = 0
        self._aggregates: dict[tuple[str, ...], _Aggregate] = {}  # ordered by time of last write
        self._timer: asyncio.TimerHandle | None = None

    def __repr__(self) -> str:
        return f"<Audit all_writes={self.all_writes} permissive_denials={len(self.permissive_denials)}>"

    def record_denial(self, principal: str, peer: str, what: str, missing: str) -> None:
        """Record that the request `what` was denied for lack of `missing`."""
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
        """Record that permissive mode allowed something that enforced authentication would deny."""
        denial_key = f"token {principal!r}" if principal else client, missing
        if denial_key not in self.permissive_denials:
            self._aggregate(("would_refuse", _host_of(client), missing), principal, client, missing=missing)
            if len(self.permissive_denials) >= PERMISSIVE_DENIALS_MAX:
                return
        self.permissive_denials[denial_key] = self.permissive_denials.get(denial_key, 0) + 1

    def _aggregate(self, key: tuple[str, ...], principal: str, peer: str, **fields: str) -> None:
        """Write the first denial of its group immediately, and count later ones for the next flush."""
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
        """Write one entry for each group whose window has ended, and drop groups with no new denials."""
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
        """Write all pending counts and cancel the flush timer."""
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
        """Record a finished admin request and its outcome."""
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
        """Record a client's write and its result code."""
        names = [needed.pattern for needed in required_permissions(operation) if needed.needs is Needs.WRITE]
        kind = name_of(type(unfenced(operation)))
        entry = {"event": "write", "token": principal, "peer": peer, "session": session}
        _write(entry | {"operation": kind, "names": names, "code": code})


def _write(entry: dict[str, Any]) -> None:
    if audit_logger.isEnabledFor(logging.INFO):
        audit_logger.info("%s", entry)


def _host_of(peer: str) -> str:
    """Extract the host from "name at host", "host:port" or "host"."""
    host = peer.rpartition(" at ")[2]
    return host if host.endswith("]") or ":" not in host else host.rpartition(":")[0]


def redact_arguments(arguments: list[Any]) -> list[Any]:
    """Replace every bytes argument with its length. Secrets are always sent as bytes."""
    return [
        f"<{len(each)} bytes>"
        if type(each) is bytes
        else redact_arguments(each)
        if type(each) is list
        else each
        for each in arguments
    ]
