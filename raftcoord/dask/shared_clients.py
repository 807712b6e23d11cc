"""Resolves replica addresses, and manages the clients that all handles in a process share.

Invariants:
  1. A process has one client per address list, which it shares with plain `raftcoord` handles.
  2. The plugin closes its client when the last worker in the process stops, unless handles outside the
     workers also use the client.
"""

from __future__ import annotations

import contextlib
from typing import Any, NamedTuple

import dask
from dask import config as dask_config

import raftcoord
from raftcoord.client import forking, green
from raftcoord.client.addresses import (
    NOTHING_LEARNED,
    Addresses,
    Learned,
    is_address_required,
    parse_addresses,
)
from raftcoord.client.timeouts import Timeout
from raftcoord.sync import client as sync_client
from raftcoord.sync.client import SyncClientBase
from raftcoord.sync.loop_thread import stop_loop_thread

DEFAULTS: dict[str, Any] = {"raftcoord": {"addresses": None, "session-ttl": "10s", "timeout": "30s"}}
dask_config.update_defaults(DEFAULTS)


class Carried(NamedTuple):
    """The cluster hint in a pickled handle: the addresses to use, and what was learned from the replicas."""

    addresses: Addresses
    learned: Learned


class SharedClients:
    """This process's shared clients. Thread-safe."""

    def __init__(self) -> None:
        self._reset()
        self.suggested: Addresses | None = None  # from a plugin created in this process
        self._discovered: Addresses | None = None  # the local cluster that `Client()` finds
        forking.call_in_child(self._reset)

    def _reset(self) -> None:
        self._lock = green.native_lock()
        self._workers: list[Addresses] = []  # one entry per worker with the plugin, newest last
        self._created: dict[Addresses, SyncClientBase] = {}
        self._used_outside: set[SyncClientBase] = set()

    def addresses(self, explicit: Addresses | None, carried: Carried | None) -> Addresses:
        """Resolve the replica addresses for a handle.

        Args:
            explicit: the addresses passed to the handle's constructor.
            carried: the hint from an unpickled handle.

        Raises:
            RuntimeError: no address is known.
        """
        forking.notice_fork()
        workers = self._workers
        carried_addresses = None if carried is None else carried.addresses
        resolved = (
            explicit
            or (workers[-1] if workers else None)
            or configured_addresses()
            or carried_addresses
            or self.suggested
        )
        with contextlib.suppress(RuntimeError):  # no default client
            resolved = resolved or sync_client.get_client().addresses
        if resolved is None and is_address_required():
            raise RuntimeError(
                "no raftcoord address is known, and RAFTCOORD_REQUIRE_ADDRESS forbids using a local cluster: "
                "set raftcoord.addresses in the Dask configuration or RAFTCOORD_ADDRESS, or pass address="
            )
        if resolved is None:
            resolved = self._discovered = _local_cluster_addresses()
        if resolved is None:
            raise RuntimeError(
                "no raftcoord address is known: set raftcoord.addresses in the Dask configuration "
                "(DASK_RAFTCOORD__ADDRESSES=host:port,…), register a RaftcoordPlugin, or pass "
                "address=. For development, run `raftcoord up` or create a raftcoord.Client() first"
            )
        return resolved

    def carry(self, explicit: Addresses | None, carried: Carried | None) -> Carried | None:
        """Return the cluster hint to pickle with a handle, or None if no address is known."""
        try:
            addresses = self.addresses(explicit, carried)
        except RuntimeError:
            return None
        client = sync_client.registry.find(addresses)
        if client is not None:
            return Carried(addresses, client.aio.replicas.learned)
        return carried if carried and carried.addresses == addresses else Carried(addresses, NOTHING_LEARNED)

    def client(
        self, explicit: Addresses | None, carried: Carried | None = None, *, outside: bool
    ) -> SyncClientBase:
        """Return the shared client for the resolved addresses, creating it if necessary.

        Args:
            outside: whether the caller runs outside a worker and its tasks.

        Raises:
            RuntimeError: no address is known.
        """
        addresses = self.addresses(explicit, carried)
        client = sync_client.registry.for_addresses(addresses, self._make)
        if carried is not None and carried.addresses == addresses:
            client.aio.replicas.add(carried.learned)
        if outside:
            self._used_outside.add(client)
        return client

    def _make(self, addresses: Addresses, session_ttl: Timeout = None) -> SyncClientBase:
        client = raftcoord.Client(
            None
            if addresses == self._discovered
            else addresses,  # None rediscovers a local cluster that has moved
            namespace=False,  # pickled handles carry none, and must name the same object on every worker
            session_ttl=session_ttl or dask_config.get("raftcoord.session-ttl"),
            timeout=dask_config.get("raftcoord.timeout"),
            set_as_default=False,
        )
        self._created[addresses] = client
        return client

    def enter(self, addresses: Addresses, session_ttl: Timeout) -> SyncClientBase:
        """Register a worker that uses these addresses, and return its client."""
        with self._lock:
            self._workers.append(addresses)
        return sync_client.registry.for_addresses(
            addresses, lambda resolved: self._make(resolved, session_ttl)
        )

    def leave(self, addresses: Addresses) -> SyncClientBase | None:
        """Unregister a worker. Return the client to close, or None if it is still in use or not ours."""
        with self._lock:
            if addresses in self._workers:
                self._workers.remove(addresses)
            if addresses in self._workers:
                return None
            client = self._created.get(addresses)
            if client is None or client in self._used_outside:
                return None
            return self._created.pop(addresses)


def configured_addresses() -> Addresses | None:
    """Return the addresses from the Dask configuration, or None. Raise TypeError or ValueError if invalid."""
    addresses = dask.config.get("raftcoord.addresses", None)
    return parse_addresses(addresses) if addresses else None


def _local_cluster_addresses() -> Addresses | None:
    """Return the addresses of the local cluster that `Client()` would find, or None.

    Never starts a cluster, because each Dask worker would then get a separate one.
    """
    from raftcoord.local.shared_cluster import find_cluster

    address = find_cluster()
    return None if address is None else parse_addresses(address)


def close(client: SyncClientBase) -> None:
    """Close a client, and stop the loop thread if it is idle. Blocks for about a second at most."""
    client.close()
    stop_loop_thread()


shared_clients = SharedClients()
