"""The synchronous client: a facade over the asyncio one, which runs on the process's loop thread.

Invariants:
  1. Every method can be called from any thread, and in a forked child: there the client goes on with a new
     session and never touches its parent's connection.
"""

from __future__ import annotations

import asyncio
import pkgutil
import weakref
from collections.abc import Callable, Coroutine, Iterable
from types import CoroutineType
from typing import Any, ClassVar, Self, TypeVar, overload

from raftcoord.client import client as aio_client
from raftcoord.client.addresses import NOTHING_LEARNED, Addresses, Learned, parse_addresses
from raftcoord.client.callbacks import check_function
from raftcoord.client.current.registry import Registry
from raftcoord.client.current.scopes import propagate_scopes_to_threads
from raftcoord.client.states import ClientState
from raftcoord.client.timeouts import Timeout
from raftcoord.sync.exits import call_at_exit, run_before_cluster_ends
from raftcoord.sync.loop_thread import call, is_abandoned_at_exit, loop_thread, mark_exiting

_T = TypeVar("_T")
_R = TypeVar("_R")
Listener = Callable[[ClientState], object]


class Client:
    """What objects need of `raftcoord.Client`, which extends this, and describes the arguments."""

    _AIO: ClassVar[type[aio_client.Client]] = aio_client.Client

    def __init__(
        self,
        address: str | Iterable[str] | None = None,
        *,
        name: str | None = None,
        namespace: str | None = None,
        session_ttl: Timeout = "10s",
        timeout: Timeout = "30s",
        token: str | None = None,
        read_from_followers: bool = False,
        set_as_default: bool = True,
    ) -> None:
        self._aio = self._AIO(
            address,
            name=name,
            namespace=namespace,
            session_ttl=session_ttl,
            timeout=timeout,
            token=token,
            read_from_followers=read_from_followers,
            set_as_default=False,
        )
        if self._aio.addresses is None:
            self._aio.find_cluster()
            run_before_cluster_ends()
        self._listeners: dict[Listener, aio_client.Listener] = {}
        _clients.add(self._aio)
        if set_as_default:
            registry.set_default(self)

    def __repr__(self) -> str:
        client_args = "closed" if self.closed else self.state.value
        return f"<Client {self.name!r} {self.address} {client_args}>"

    @property
    def name(self) -> str:
        return self._aio.name

    @property
    def namespace(self) -> str | None:
        return self._aio.namespace

    @property
    def addresses(self) -> Addresses | None:
        """The addresses that the client was given."""
        return self._aio.addresses

    @property
    def address(self) -> str:
        """All known addresses as one text, for another client: also those that replicas have told since."""
        return self._aio.address

    @property
    def state(self) -> ClientState:
        return self._aio.state

    @property
    def session_id(self) -> int | None:
        """The number of the present session, or None if there is none."""
        return self._aio.session_id

    @property
    def closed(self) -> bool:
        return self._aio.closed

    @property
    def aio(self) -> aio_client.Client:
        """The asyncio client behind this one; it runs on the loop thread only."""
        return self._aio

    def add_listener(self, listener: Listener) -> None:
        """Call `listener(state)` on every change of state, in order, on a thread for callbacks."""
        check_function(listener, "add_listener")

        def notify(state: ClientState) -> None:
            loop_thread().run_callback(lambda: listener(state))

        if listener not in self._listeners:
            self._listeners[listener] = notify
            self._aio.add_listener(notify)

    def remove_listener(self, listener: Listener) -> None:
        """Undo `add_listener`; an unknown listener is ignored."""
        notify = self._listeners.pop(listener, None)
        if notify is not None:
            self._aio.remove_listener(notify)

    def connect(self, timeout: Timeout = None) -> None:
        """Return once a session is open.

        Args:
            timeout: bound; None takes the client's own.

        Raises:
            NotConnected: no replica accepted the session in time.
            ClientClosed: the client is closed.
        """
        self.run(self._aio.connect(timeout))

    def close(self) -> None:
        """End the session, which releases its locks, and close the connection. Takes about a second at most.

        Calls under way fail. Closing again does nothing.
        """
        if self.closed:
            return
        registry.forget(self)
        self.run(self._aio.close())

    def __enter__(self) -> Self:
        try:
            has_scope = registry.enter(self)
            self.connect()
            if has_scope:
                propagate_scopes_to_threads()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __reduce__(self) -> tuple[Any, ...]:
        _, client_args = self._aio.__reduce__()
        return client_for_address, client_args

    @overload
    def run(self, coroutine: Coroutine[Any, Any, _T], finish: None = None) -> _T: ...
    @overload
    def run(self, coroutine: Coroutine[Any, Any, _T], finish: Callable[[_T], _R] | None) -> _R: ...
    def run(self, coroutine: Coroutine[Any, Any, Any], finish: Callable[[Any], Any] | None = None) -> Any:
        """Run a coroutine of the asyncio objects on the loop thread and return its result; see `call`."""
        candidate: Any = coroutine
        if type(candidate) is not CoroutineType and not asyncio.iscoroutine(
            candidate
        ):  # the loop could tell nobody
            kind = type(candidate).__qualname__
            raise TypeError(f"run takes a coroutine, not {kind}: call an `async def`, as in run(work())")
        return call(coroutine, finish)


# Not the ones of this file: when a program has dropped one, its session and its locks live on.
_clients: weakref.WeakSet[aio_client.Client] = weakref.WeakSet()


def clients_in_use() -> list[aio_client.Client]:
    """Return those behind the synchronous clients of this process that have a session, or search for one."""
    return [client for client in list(_clients) if client._is_in_use]


def _close_all() -> None:
    """End all sessions when the process ends, so that their locks are released at once.

    They end together: if the replicas are silent, each one takes a second.
    """
    mark_exiting()
    clients = clients_in_use()
    if clients:
        call(_close_together(clients))


async def _close_together(clients: Iterable[aio_client.Client]) -> None:
    for error in await asyncio.gather(*(client.close() for client in clients), return_exceptions=True):
        if error is not None:
            raise error


call_at_exit(_close_all)


def _new_client(addresses: Addresses, namespace: str | None) -> Client:
    """Make one for an object that has none. Its class stands above the objects: find it as `pickle` does."""
    kind: type[Client] = pkgutil.resolve_name("raftcoord:Client")
    return kind(addresses, namespace=namespace, set_as_default=False)


registry: Registry[Client] = Registry(
    _new_client,
    lambda *client_args: client_for_address(*client_args),
    "sync",
    "a Client()",
    "An aio.Client() serves only the objects of raftcoord.aio",
)


def get_client() -> Client:
    """Return the current client of this process. Raises RuntimeError when there is none."""
    if is_abandoned_at_exit():
        raise SystemExit  # as `call` does
    return registry.current()


def client_for_address(
    address: str, namespace: str | None = None, learned: Learned = NOTHING_LEARNED
) -> Client:
    """Return this process's client for an address (how clients and handles are unpickled)."""
    client = registry.for_addresses(parse_addresses(address), namespace=namespace)
    client.aio.replicas.add(learned)
    return client
