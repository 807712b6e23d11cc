"""Connections that stand by at the followers, so that a client needs no handshake when one of them leads.

A TLS handshake takes each side up to three milliseconds of CPU time. After a failover all clients come at
once, and the sessions of a thousand would end before each had its turn. So a client with a token connects to
the followers beforehand, and proves its token there. On such a connection it says hello again.

Invariants:
  1. Nothing depends on them: a search that finds none here connects as ever.
  2. They are opened at leisure, one after the other, and only while the client has a session. A search leaves
     here what it has opened in vain: so it needs one handshake for each replica, however long it takes.
  3. A replica has one of them at most, whatever its addresses are, and the leader has none.
  4. While one is in use, it is not here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from raftcoord.client.addresses import KnownReplicas
from raftcoord.client.logs import get_logger
from raftcoord.client.net.backoff import ConnectTimeouts
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.net.handshake import is_hello, try_handshake
from raftcoord.client.net.resolver import Endpoint, Resolver
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.errors import Code
from raftcoord.protocol.versions import STANDBY_SINCE
from raftcoord.runtime import Runtime

logger = get_logger(__name__)

STANDBY_MAX: Final = 6
PAUSE_S: Final = 10.0  # on average, before each one that is opened or looked at
RENEW_AFTER_S: Final = 100.0  # a replica closes them after five minutes, and many a firewall sooner
RETRY_AFTER_S: Final = 15.0  # at a place where nobody answers: a replica may be about to start
RETRY_AFTER_REJECTION_S: Final = 300.0
ENDPOINTS_MAX: Final = 100  # that are remembered


class _Standby(msgspec.Struct, frozen=True, eq=False):
    """A connection to a replica that does not lead. `answered_at` is by the client's clock."""

    connection: ClientLink
    server: object  # the name of the replica
    answered_at: float


class StandbyConnections:
    """Those of one client; belongs to one event loop.

    Args:
        leader: returns the name of the replica at which the session is attached, and the cluster's version.
    """

    def __init__(
        self,
        replicas: KnownReplicas,
        resolver: Resolver,
        token: TokenSource,
        runtime: Runtime,
        leader: Callable[[], tuple[object, int]],
    ) -> None:
        self._replicas, self._resolver, self._token, self._runtime = replicas, resolver, token, runtime
        self._leader = leader
        self._timeouts = ConnectTimeouts()
        self._ready: dict[str, _Standby] = {}  # by the name of their place, as all of these
        self._servers: dict[str, object] = {}  # which replica was there last
        self._not_before: dict[str, float] = {}  # of those that failed
        self._task: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<StandbyConnections {list(self._ready)}>"

    def __len__(self) -> int:
        return len(self._ready)

    def __contains__(self, name: str) -> bool:
        return name in self._ready

    def start(self, name: str) -> None:
        """The leader at a place has attached the session: open connections to others from now on."""
        self._servers[name], _ = self._leader()
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._maintain_loop())

    def pause(self) -> list[asyncio.Task[None]]:
        """The client searches the leader: open none meanwhile. Return the task that ends."""
        task, self._task = self._task, None
        if task is None:
            return []
        task.cancel()
        return [task]

    def close(self) -> list[asyncio.Task[None]]:
        """Close all; return the task that ends."""
        tasks = self.pause()
        for name in list(self._ready):
            self._close(name)
        return tasks

    def take(self, name: str) -> ClientLink | None:
        """Return the connection to a place, and forget it here."""
        standby = self._ready.pop(name, None)
        if standby is None:
            return None
        standby.connection.on_closed = lambda: None
        return standby.connection

    def keep(self, name: str, connection: ClientLink) -> None:
        """Keep a connection whose replica does not lead (yet); one of an older release closes it."""
        if len(self._ready) >= STANDBY_MAX:  # hints may name any address
            connection.close()
        if connection.is_open:
            standby = _Standby(connection, self._servers.get(name), self._runtime.clock.now())
            connection.on_message = lambda message: connection.close()  # nobody has asked
            connection.on_closed = lambda: self._forget(name, standby)
            self._ready[name] = standby

    def _forget(self, name: str, standby: _Standby) -> None:
        if self._ready.get(name) is standby:
            del self._ready[name]

    async def _maintain_loop(self) -> None:
        while True:
            await asyncio.sleep(PAUSE_S * (0.5 + self._runtime.rng.random()))
            server, _ = self._leader()
            for name in [name for name, standby in self._ready.items() if standby.server == server]:
                self._close(name)  # it leads now, and the session came there another way
            endpoints = [
                endpoint
                for endpoint in await self._resolver.resolve(self._replicas.all)
                if self._needs_handshake(endpoint)
            ]
            if endpoints:
                await self._open_or_refresh(endpoints[int(self._runtime.rng.random() * len(endpoints))])

    def _needs_handshake(self, endpoint: Endpoint) -> bool:
        """Whether a place lacks a connection, or has one that was silent for long."""
        now = self._runtime.clock.now()
        standby = self._ready.get(endpoint.name)
        if standby is not None:
            return now - standby.answered_at > RENEW_AFTER_S
        return (
            self._leader()[1] >= STANDBY_SINCE
            and len(self._ready) < STANDBY_MAX
            and now >= self._not_before.get(endpoint.name, 0.0)
            and self._is_free(self._servers.get(endpoint.name))
        )

    def _is_free(self, server: object) -> bool:
        """Whether a replica may get a connection that stands by."""
        taken = self._leader()[0], *(standby.server for standby in self._ready.values())
        return server is None or server not in taken

    def _close(self, name: str) -> None:
        if (connection := self.take(name)) is not None:
            connection.close()

    async def _open_or_refresh(self, endpoint: Endpoint) -> None:
        """Open a connection, or show that this side of it still lives."""
        options = {"cluster": self._replicas.cluster}
        existing = self.take(endpoint.name)
        response = await try_handshake(
            self._timeouts, self._runtime, endpoint, "standby", options, self._token, standby=existing
        )
        if len(self._servers) + len(self._not_before) > ENDPOINTS_MAX:  # replicas may have moved many times
            self._servers.clear()
            self._not_before.clear()
        now = self._runtime.clock.now()
        if isinstance(response, str):
            self._not_before[endpoint.name] = now + RETRY_AFTER_S
            return
        connection, message, _ = response
        code, payload = message[2:] if is_hello(message) else (None, None)
        if code != Code.OK or type(payload) is not dict:
            self._not_before[endpoint.name] = now + RETRY_AFTER_REJECTION_S
            connection.close()
            return
        server = self._servers[endpoint.name] = payload.get("server")
        if self._is_free(server):
            self.keep(endpoint.name, connection)
        else:
            connection.close()
