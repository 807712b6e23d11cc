"""The synchronous client: a facade over the asyncio one, which runs on the process's loop thread.

Invariants:
  1. Every method can be called from any thread, and in a forked child: there the client goes on with a new
     session and never touches its parent's connection.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator
from types import CoroutineType
from typing import TYPE_CHECKING, Any, TypeVar, overload

from raftcoord.client import client as aio_client
from raftcoord.client.addresses import NOTHING, Addresses, Learned, parse_addresses
from raftcoord.client.callbacks import check_function
from raftcoord.client.registry import Registry
from raftcoord.client.scopes import follow_threads
from raftcoord.client.states import ClientState
from raftcoord.client.timeouts import Timeout
from raftcoord.sync.exits import call_at_exit, run_before_cluster_ends
from raftcoord.sync.loop_thread import call, is_left_behind, leave_threads_behind, loop_thread

if TYPE_CHECKING:
    from raftcoord.objects.store.names_handle import ObjectInfo
    from raftcoord.objects.store.sync_pipeline import Pipeline
    from raftcoord.objects.store.sync_transaction import Transaction
    from raftcoord.objects.store.watch_handle import Change

_T = TypeVar("_T")
_R = TypeVar("_R")
Listener = Callable[[ClientState], object]


class Client:
    """A session with a raftcoord cluster.

    Connects on first use, or with `connect` or `with`. Any number of threads can share it. If the leader
    fails, the client finds the next one and repeats unanswered calls. Each call still takes effect only once.

    Args:
        address: "host:port,host:port,…" (or an iterable of "host:port"). None takes the first that exists:
            RAFTCOORD_ADDRESS, the cluster that this process or a parent has started for such a client, and
            that of `raftcoord up`. Otherwise it starts three replicas, which end with this process.
        name: free text that `raftcoord status` and logs show.
        namespace: prefix of all names. Clients with different namespaces share no objects.
        session_ttl: how long the session and its locks live after the client's last message.
            Between 500 ms and one hour.
        timeout: for calls that do not wait and have no timeout of their own.
        token: proves to the replicas who this program is, and encrypts the connections. None takes that in
            RAFTCOORD_TOKEN, or in the file that RAFTCOORD_TOKEN_FILE names, and "" none. It is not pickled.
        read_from_followers: whether a follower answers reads, to relieve the leader. They see the same, and
            take a little longer. If no follower answers soon, the leader does.
        set_as_default: whether objects without a client of their own use this one from now on. If a thread
            other than the main one, or a task, opens it in a `with` block, those of this block do.
    """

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
        self._aio = aio_client.Client(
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
        where = "closed" if self.closed else self.state.value
        return f"<Client {self.name!r} {self.address} {where}>"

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

        def tell(state: ClientState) -> None:
            loop_thread().call_back(lambda: listener(state))

        if listener not in self._listeners:
            self._listeners[listener] = tell
            self._aio.add_listener(tell)

    def remove_listener(self, listener: Listener) -> None:
        """Undo `add_listener`; an unknown listener is ignored."""
        tell = self._listeners.pop(listener, None)
        if tell is not None:
            self._aio.remove_listener(tell)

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

    def __enter__(self) -> Client:
        try:
            has_scope = registry.enter(self)
            self.connect()
            if has_scope:
                follow_threads()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __reduce__(self) -> tuple[Any, ...]:
        _, where = self._aio.__reduce__()
        return client_for_address, where

    def names(
        self, prefix: str = "", *, kind: str | None = None, values: bool = False, timeout: Timeout = None
    ) -> Iterator[ObjectInfo]:
        """Iterate over the objects of the store in the order of their names, texts first.

        An object that exists all the time comes once. One that is made or deleted meanwhile may be missing.

        Args:
            prefix: such as "workers/"; with "", all names of the client's namespace.
            kind: such as "variable" or "lock"; None for all.
            values: whether to read the values of variables, too.
            timeout: how long to wait for each page of names; None takes the client's own timeout.

        Raises:
            ValueError: the prefix does not end with a slash.
            CallTimeout: no replica answered in time.
            UnsupportedVersion: the replicas run an older release.
        """
        from raftcoord.objects.store.names_handle import Names

        names = Names(self._aio, prefix, kind=kind, values=values, timeout=timeout)
        return (info for page in iter(lambda: self.run(names.next_page()), None) for info in page)

    def watch(self, prefix: str, *, deleted: bool = True) -> Iterator[Change]:
        """Iterate over the variables below a prefix, and then over their changes, as they come.

        Each variable comes once, and then its newest value after each change. Values that are replaced
        quickly may be skipped; the newest one never is. Followers answer, too, a little later.

        Args:
            prefix: such as "workers/".
            deleted: whether deletions come, too; their value is `UNSET`.

        Raises:
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
        """
        from raftcoord.objects.store.watch_handle import Watch

        watch = Watch(self._aio, prefix, deleted=deleted)
        return (
            change for changes in iter(lambda: self.run(watch.next_changes()), None) for change in changes
        )

    def transact(self, function: Callable[[Transaction], _R], timeout: Timeout = None) -> _R:
        """Call `function(transaction)`, and make the changes that it notes there: all of them, or none.

        What the function reads with `transaction.get` was so at one moment, and still is when its changes are
        made. If another client changes it meanwhile, the function is called again, whatever it raised. It
        should have no side effects of its own.

        Args:
            function: takes a `Transaction`.
            timeout: bound on the whole, with the time that the function takes.

        Returns:
            What the function returned.

        Raises:
            CallTimeout: a queue is full, or the call timed out. Nothing was changed.
            Conflict: something is not as `transaction.require` wants it. Nothing was changed.
            LockLost: the session ended that held a lock or claim of the transaction. Nothing was changed.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
        """
        from raftcoord.objects.store.sync_transaction import transact

        return transact(self, function, timeout)

    def pipeline(self, timeout: Timeout = None) -> Pipeline:
        """Return a pipeline: writes that take effect in their order, and do not wait for their answers.

        The end of its `with` block waits for them, and raises the first error. It is no transaction.

        Args:
            timeout: how long a write may take once those before it are done. None takes the client's own
                timeout, and waits for ever for room in a queue. 0 does not wait for room.
        """
        from raftcoord.objects.store.sync_pipeline import Pipeline

        return Pipeline(self, timeout)

    @overload
    def run(self, coroutine: Coroutine[Any, Any, _T], finish: None = None) -> _T: ...
    @overload
    def run(self, coroutine: Coroutine[Any, Any, _T], finish: Callable[[_T], _R] | None) -> _R: ...
    def run(self, coroutine: Coroutine[Any, Any, Any], finish: Callable[[Any], Any] | None = None) -> Any:
        """Run a coroutine of the asyncio objects on the loop thread and return its result; see `call`."""
        given: Any = coroutine
        if type(given) is not CoroutineType and not asyncio.iscoroutine(given):  # the loop could tell nobody
            kind = type(given).__qualname__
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
    leave_threads_behind()
    clients = clients_in_use()
    if clients:
        call(_close_together(clients))


async def _close_together(clients: Iterable[aio_client.Client]) -> None:
    for error in await asyncio.gather(*(client.close() for client in clients), return_exceptions=True):
        if error is not None:
            raise error


call_at_exit(_close_all)


registry: Registry[Client] = Registry(
    lambda addresses, namespace: Client(addresses, namespace=namespace, set_as_default=False),
    lambda *where: client_for_address(*where),
    "sync",
    "a Client()",
    "An aio.Client() serves only the objects of raftcoord.aio",
)


def get_client() -> Client:
    """Return the current client of this process. Raises RuntimeError when there is none."""
    if is_left_behind():
        raise SystemExit  # as `call` does
    return registry.current()


def client_for_address(address: str, namespace: str | None = None, learned: Learned = NOTHING) -> Client:
    """Return this process's client for an address (how clients and handles are unpickled)."""
    client = registry.for_addresses(parse_addresses(address), namespace=namespace)
    client.aio.replicas.add(learned)
    return client
