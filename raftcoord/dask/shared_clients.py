"""The addresses of the replicas, and the connection that all objects of a process share.

Invariants:
  1. There is one client per process and addresses, shared with the objects of `raftcoord` itself.
  2. The plugin closes its client with the last worker of the process that uses it, unless objects outside of
     workers use it as well.
"""

from __future__ import annotations

import contextlib
import threading
from typing import Any, NamedTuple

import dask
from dask import config as dask_config

import raftcoord
from raftcoord.client import forking
from raftcoord.client.addresses import NOTHING_LEARNED, Addresses, Learned, parse_addresses
from raftcoord.client.timeouts import Timeout
from raftcoord.sync import client as sync_client
from raftcoord.sync.client import Client
from raftcoord.sync.loop_thread import stop_loop_thread

DEFAULTS: dict[str, Any] = {"raftcoord": {"addresses": None, "session-ttl": "10s", "timeout": "30s"}}
dask_config.update_defaults(DEFAULTS)


class Carried(NamedTuple):
    """What a pickled object tells of the replicas: the addresses to use, and what they told."""

    addresses: Addresses
    learned: Learned


class SharedClients:
    """The clients of this process; safe from any thread."""

    def __init__(self) -> None:
        self._reset()
        self.suggested: Addresses | None = None  # by a plugin that was made in this process
        self._discovered: Addresses | None = None  # those of the cluster that `Client()` finds here
        forking.call_in_child(self._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._workers: list[Addresses] = []  # of the workers with a plugin, the newest last
        self._created: dict[Addresses, Client] = {}
        self._used_outside: set[Client] = set()

    def addresses(self, explicit: Addresses | None, carried: Carried | None) -> Addresses:
        """Return the addresses to use.

        Args:
            explicit: those that the user gave the object.
            carried: what the object had when it was pickled.

        Raises:
            RuntimeError: there are none.
        """
        workers = self._workers
        carried_addresses = None if carried is None else carried.addresses
        resolved = (
            explicit
            or (workers[-1] if workers else None)
            or configured_addresses()
            or carried_addresses
            or self.suggested
        )
        with contextlib.suppress(RuntimeError):  # there is no client
            resolved = resolved or sync_client.get_client().addresses
        if resolved is None:
            resolved = self._discovered = _local_cluster_addresses()
        if resolved is None:
            raise RuntimeError(
                "no address of raftcoord: run `raftcoord up`, or create a raftcoord.Client() first, which "
                "starts a cluster. Or set raftcoord.addresses in the configuration of Dask "
                "(DASK_RAFTCOORD__ADDRESSES=host:port,…), register a RaftcoordPlugin, or pass address="
            )
        return resolved

    def carry(self, explicit: Addresses | None, carried: Carried | None) -> Carried | None:
        """Return what an object with these arguments of `addresses` tells when it is pickled."""
        try:
            addresses = self.addresses(explicit, carried)
        except RuntimeError:
            return None
        client = sync_client.registry.find(addresses)
        if client is not None:
            return Carried(addresses, client.aio.replicas.learned)
        return carried if carried and carried.addresses == addresses else Carried(addresses, NOTHING_LEARNED)

    def client(self, explicit: Addresses | None, carried: Carried | None = None, *, outside: bool) -> Client:
        """Return the client for the addresses that `addresses` returns; make it if needed.

        Args:
            outside: whether the caller is not a worker or one of its tasks.

        Raises:
            RuntimeError: there are none.
        """
        addresses = self.addresses(explicit, carried)
        client = sync_client.registry.for_addresses(addresses, self._make)
        if carried is not None and carried.addresses == addresses:
            client.aio.replicas.add(carried.learned)
        if outside:
            self._used_outside.add(client)
        return client

    def _make(self, addresses: Addresses, session_ttl: Timeout = None) -> Client:
        client = raftcoord.Client(
            None
            if addresses == self._discovered
            else addresses,  # it finds the cluster again if that has moved
            session_ttl=session_ttl or dask_config.get("raftcoord.session-ttl"),
            timeout=dask_config.get("raftcoord.timeout"),
            set_as_default=False,
        )
        self._created[addresses] = client
        return client

    def enter(self, addresses: Addresses, session_ttl: Timeout) -> Client:
        """A worker of this process begins to use these addresses."""
        with self._lock:
            self._workers.append(addresses)
        return sync_client.registry.for_addresses(
            addresses, lambda resolved: self._make(resolved, session_ttl)
        )

    def leave(self, addresses: Addresses) -> Client | None:
        """A worker has ended; return the client to close, if no other worker needs it."""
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
    """Return the addresses in Dask's configuration, or None. Raises TypeError or ValueError."""
    addresses = dask.config.get("raftcoord.addresses", None)
    return parse_addresses(addresses) if addresses else None


def _local_cluster_addresses() -> Addresses | None:
    """Return the addresses of the cluster that `Client()` would find; None if it would start one.

    Each worker of Dask would start its own.
    """
    from raftcoord.local.shared_cluster import find_cluster

    address = find_cluster()
    return None if address is None else parse_addresses(address)


def close(client: Client) -> None:
    """End a client, and the loop thread if nothing else runs on it; blocks for at most about a second."""
    client.close()
    stop_loop_thread()


shared_clients = SharedClients()
