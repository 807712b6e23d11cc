"""The client that an object uses if none is given: the current one, or one per address.

Invariants:
  1. The current client is the newest open one of the innermost scope around the caller (see `scopes`), else
     the newest of the whole program: of those that were made without a `with` block, or opened by the main
     program. If there is none either, the oldest scope serves whoever is in no scope: most likely it is that
     of a server around its requests.
  2. Handles that are unpickled share one client per address, namespace and process. So do the objects of a
     worker of `multiprocessing` that has no client of its own.
  3. A signal handler may use the registry in the middle of a call of its own thread. So the lock is
     re-entrant, and a tuple is replaced where a list would change.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final, Generic, Protocol, TypeVar

from raftcoord.client import forking
from raftcoord.client.addresses import (
    ADDRESS_ENVIRONMENT,
    Addresses,
    Learned,
    address_from_environment,
    parse_addresses,
)
from raftcoord.client.current.scopes import Scope, current_scopes, is_main_program, open_scope
from raftcoord.client.current.spawn import ClientTarget, inherited_target, share_with_workers

# Between `Client(…)` and the begin of its `with` block, nobody can tell whom the client is for. A thread that
# would use it in this moment waits for the answer, in steps of the pause.
_UNDECIDED_S: Final = 0.05
_PAUSE_S: Final = 0.001


class _Client(Protocol):
    @property
    def closed(self) -> bool: ...

    @property
    def addresses(self) -> Addresses | None: ...

    @property
    def namespace(self) -> str | None: ...


_C = TypeVar("_C", bound=_Client)


class Registry(Generic[_C]):
    """The synchronous or the asyncio clients of this process; safe from any thread.

    Args:
        make: makes a client for addresses and a namespace, without making it the current one.
        restore: returns the client that a pickled one stands for.
        kind: names the kind of client to workers of `multiprocessing`.
        wanted: what a program without a client should create, for the error.
        not_wanted: says what the other kind is for.
    """

    def __init__(
        self,
        make: Callable[[Addresses, str | None], _C],
        restore: Callable[[str, str | None, Learned], _C],
        kind: str,
        create_hint: str = "a Client()",
        other_kind_hint: str = "",
    ) -> None:
        self._make = make
        self._restore = restore
        self._kind = kind
        self._create_hint, self._other_kind_hint = create_hint, other_kind_hint
        self.forget_all()
        forking.call_in_child(self._after_fork)

    def forget_all(self) -> None:
        """Start over; closes no client."""
        self._lock = threading.RLock()
        self._global_clients: tuple[_C, ...] = ()  # the newest last
        self._scopes: tuple[Scope, ...] = ()  # the newest last
        self._undecided: dict[_C, tuple[int, float]] = {}  # the thread that has made it, and until when
        self._shared: dict[tuple[Addresses, str | None], _C] = {}

    def __repr__(self) -> str:
        return f"<Registry clients={self.clients} shared={list(self._shared)}>"

    @property
    def clients(self) -> list[_C]:
        """The open clients that can become the current one."""
        candidate = (client for clients in self._candidates() for client in clients)
        return [client for client in dict.fromkeys(candidate) if not client.closed]

    def set_default(self, client: _C) -> None:
        """Make a client the current one of the whole program, unless `enter` follows at once."""
        with self._lock:
            self._remove(client)
            if not is_main_program():
                self._undecided[client] = threading.get_ident(), time.monotonic() + _UNDECIDED_S
            for scope in current_scopes(self._kind)[:1]:
                scope.clients = (*scope.clients, client)
            self._global_clients = (*self._global_clients, client)
        share_with_workers(self._kind, self._current_target)

    def enter(self, client: _C) -> bool:
        """Begin the `with` block of a client; return whether it now serves this block only."""
        with self._lock:
            has_scope = client in self.clients and not is_main_program()
            if has_scope:
                self._scopes = (*self._scopes, open_scope(self._kind, client))
                self._global_clients = tuple(
                    candidate for candidate in self._global_clients if candidate is not client
                )
                for scope in self._scopes:
                    if scope.clients[:1] != (client,):  # else it was opened for this client, maybe elsewhere
                        scope.remove(client)
            self._undecided.pop(client, None)
            return has_scope

    def forget(self, client: _C) -> None:
        """Remove a closed client."""
        with self._lock:
            self._remove(client)
            self._shared = {key: other for key, other in self._shared.items() if other is not client}

    def _remove(self, client: _C) -> None:
        """Remove a client, and all that were closed without `forget`."""
        for scope in self._scopes:
            for candidate in scope.clients:
                if candidate is client or candidate.closed:
                    scope.remove(candidate)
        self._scopes = tuple(scope for scope in self._scopes if scope.clients)
        others = (candidate for candidate in self._global_clients if candidate is not client)
        self._global_clients = tuple(candidate for candidate in others if not candidate.closed)
        self._undecided.pop(client, None)

    def _candidates(self) -> Iterator[tuple[_C, ...]]:
        """Iterate over the places in which the current client is looked for; each has its newest last."""
        for scope in current_scopes(self._kind):
            yield scope.clients
        yield self._global_clients
        for scope in self._scopes:
            yield scope.clients

    def _newest(self) -> _C | None:
        for clients in self._candidates():
            for client in reversed(clients):
                if not client.closed:
                    return client
        return None

    def _select_current(self) -> _C | None:
        """Return the current client, if there is one."""
        while (client := self._newest()) is not None and client in self._undecided:
            creator_thread, deadline = self._undecided.get(client, (0, 0.0))
            if creator_thread == threading.get_ident() or time.monotonic() >= deadline:
                break
            time.sleep(_PAUSE_S)
        return client

    def _current_target(self) -> ClientTarget | None:
        """Return what a worker needs to use the same cluster as the current client; None if there is none."""
        client = self._select_current()
        if client is None or client.addresses is None:  # it was not used yet
            return None
        reduced: Any = client.__reduce__()
        _, (addresses, namespace, learned) = reduced
        return addresses, namespace, tuple(learned)

    def current(self) -> _C:
        """Return the current client; else one like that of the parent process, or for RAFTCOORD_ADDRESS.

        Raises:
            RuntimeError: there is no client and no address.
        """
        client = self._select_current()
        if client is not None:
            return client
        if (inherited := inherited_target(self._kind)) is not None:
            addresses, namespace, learned = inherited
            return self._restore(addresses, namespace, Learned(*learned))
        address = address_from_environment()
        if address is None:
            raise RuntimeError(
                f"no client: create {self._create_hint} first, which finds the cluster of `raftcoord up` or "
                f"starts one, or pass client=, or set {ADDRESS_ENVIRONMENT}=host:port,…. {self._other_kind_hint}"
            )
        return self.for_addresses(parse_addresses(address))

    def find(self, addresses: Addresses, namespace: str | None = None) -> _C | None:
        """Return the current client if it has these addresses and this namespace, else the shared one."""
        client = self._select_current()
        if (
            client is not None
            and client.namespace == namespace
            and set(client.addresses or ()) == set(addresses)
        ):
            return client
        shared = self._shared.get((addresses, namespace))
        return None if shared is None or shared.closed else shared

    def for_addresses(
        self,
        addresses: Addresses,
        make: Callable[[Addresses], _C] | None = None,
        *,
        namespace: str | None = None,
    ) -> _C:
        """Return the client that `find` returns; if there is none, make the shared one.

        Args:
            make: makes it, without making it the current one.
        """
        client = self.find(addresses, namespace)
        if client is not None:
            return client
        with self._lock:
            client = self._shared.get((addresses, namespace))
            if client is None or client.closed:
                client = self._make(addresses, namespace) if make is None else make(addresses)
                self._shared[addresses, namespace] = client
            return client

    def _after_fork(self) -> None:
        # Another thread of the parent may have held the lock when the process forked.
        self._lock = threading.RLock()
