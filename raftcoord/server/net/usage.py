"""Requests and busy time by token and by client, so that an operator can see who loads a replica.

Busy time is the measured time for decoding, authorizing and reading, plus the leader's estimate for applying
writes (`server/proposals/apply_cost.py`), and estimates for handshakes, timers and schedules. The hot path
only adds to two counters of its connection, which are collected here once a second.

Invariants:
  1. A token's totals only grow until the token is removed. They include closed connections.
  2. At most `CLIENTS_MAX` clients are tracked. If there are more, the least busy half is forgotten.
  3. Measured time is scaled down to fit the CPU time that the process used. It includes waiting for a core,
     and estimates do not, so on an overloaded host reads would otherwise outrank costlier work.
"""

import math
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Final

from raftcoord.protocol.usage import Usage
from raftcoord.server.net.connection import Connection

CLIENTS_MAX: Final = 1000
CLIENTS_LISTED: Final = 20
COLLECT_EVERY_S: Final = 1.0
AVERAGE_S: Final = 5.0  # the time constant of the moving averages
_IDLE_REQUESTS_PER_S: Final = 0.001  # below this rate and the next share, a client is forgotten
_IDLE_BUSY_SHARE: Final = 1e-6
_REQUEST_S: Final = 10e-6  # estimates the unmeasured part of every request, such as its socket calls
_MEASURED_SHARE_MIN: Final = 0.25  # of the CPU time; on a fast host, the estimates can exceed all of it

_BY_LOAD: Final = attrgetter("busy_share")


class UsageTable:
    """The usage of all tokens, and of the busiest clients.

    Attributes:
        due_at: when `refresh` should be called next.
    """

    def __init__(self, now: float, cpu_clock: Callable[[], float] | None = None) -> None:
        self._cpu_clock = cpu_clock
        self._cpu_s = cpu_clock() if cpu_clock else 0.0  # at the last refresh
        self._charged_s = 0.0  # since then
        self._measured_scale = 1.0  # invariant 3; connections that close use the latest scale
        self._tokens: dict[str, Usage] = {}
        self._clients: dict[tuple[str, str], Usage] = {}
        self.due_at = now + COLLECT_EVERY_S
        self._weight = 1 / AVERAGE_S  # of a new amount in a moving average

    def __repr__(self) -> str:
        return f"<UsageTable tokens={len(self._tokens)} clients={len(self._clients)}>"

    def tokens(self) -> list[Usage]:
        """Return a row for each token that has sent a request, busiest first."""
        return sorted(self._tokens.values(), key=_BY_LOAD, reverse=True)

    def requests_of(self, token: str) -> int:
        """Return the total number of a token's requests."""
        return self._tokens[token].requests if token in self._tokens else 0

    def clients(self, token: str | None = None) -> list[Usage]:
        """Return the `CLIENTS_LISTED` busiest clients, of all tokens or of one, busiest first."""
        rows = (row for row in self._clients.values() if token in (None, row.token))
        return sorted(rows, key=_BY_LOAD, reverse=True)[:CLIENTS_LISTED]

    def refresh(self, now: float, connections: Iterable[Connection], exists: Callable[[str], bool]) -> None:
        """Age the averages, collect the open connections' counters, and forget tokens unless they exist."""
        elapsed_s, self.due_at = now - self.due_at + COLLECT_EVERY_S, now + COLLECT_EVERY_S
        kept = math.exp(-elapsed_s / AVERAGE_S)
        self._weight = (1 - kept) / elapsed_s
        for row in (*self._tokens.values(), *self._clients.values()):
            row.requests_per_s *= kept
            row.busy_share *= kept
            row.denied_per_s *= kept
        active = [
            each
            for each in connections
            if each.request_count or each.busy_s or each.estimated_s or each.denied_count
        ]
        if self._cpu_clock is not None:
            self._rescale(self._cpu_clock(), active)
        for connection in active:
            self.collect(connection)
        self._charged_s = 0.0
        self._tokens = {token: row for token, row in self._tokens.items() if exists(token)}
        self._clients = {
            key: row
            for key, row in self._clients.items()
            if row.token in self._tokens
            and (row.requests_per_s > _IDLE_REQUESTS_PER_S or row.busy_share > _IDLE_BUSY_SHARE)
        }

    def _rescale(self, cpu_s: float, active: list[Connection]) -> None:
        used_s, self._cpu_s = cpu_s - self._cpu_s, cpu_s
        estimated_s = sum(each.estimated_s + each.request_count * _REQUEST_S for each in active)
        left_s = max(used_s - self._charged_s - estimated_s, _MEASURED_SHARE_MIN * used_s)
        measured_s = sum(each.busy_s for each in active)
        self._measured_scale = left_s / measured_s if measured_s > left_s else 1.0

    def collect(self, connection: Connection) -> None:
        """Move a connection's counters into the table. Nothing is kept of a client that was not admitted."""
        requests, denied, measured_s, estimated_s = connection.take_usage()
        if connection.was_admitted:
            busy_s = measured_s * self._measured_scale + estimated_s + requests * _REQUEST_S
            self.charge(
                connection.principal, connection.client_label, busy_s, requests=requests, denied=denied
            )

    def charge(self, token: str, client: str, busy_s: float, *, requests: int = 0, denied: int = 0) -> None:
        """Add to the rows of a token and of one of its clients."""
        key = token, client
        self._charged_s += busy_s
        if key not in self._clients:
            if len(self._clients) >= CLIENTS_MAX:
                for row in sorted(self._clients.values(), key=_BY_LOAD)[: CLIENTS_MAX // 2]:
                    del self._clients[row.token, row.client]
            self._clients[key] = Usage(*key)
            self._tokens.setdefault(token, Usage(token))
        for row in (self._tokens[token], self._clients[key]):
            row.requests += requests
            row.busy_s += busy_s
            row.requests_per_s += requests * self._weight
            row.busy_share += busy_s * self._weight
            row.denied_per_s += denied * self._weight
