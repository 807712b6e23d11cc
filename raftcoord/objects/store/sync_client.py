"""The synchronous client that users create; see `client_handle.py`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, TypeVar, cast

from raftcoord.client.timeouts import Timeout
from raftcoord.objects.store import client_handle
from raftcoord.protocol.public import public
from raftcoord.sync import client as base

if TYPE_CHECKING:
    from raftcoord.objects.store.names_handle import ObjectInfo
    from raftcoord.objects.store.sync_pipeline import Pipeline
    from raftcoord.objects.store.sync_transaction import Transaction
    from raftcoord.objects.store.watch_handle import Change

_R = TypeVar("_R")


@public("raftcoord")
class Client(base.Client):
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

    _AIO = client_handle.Client

    @property
    def aio(self) -> client_handle.Client:
        return cast(client_handle.Client, self._aio)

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
        from raftcoord.objects.store.names_handle import NameListing

        names = NameListing(self._aio, prefix, kind=kind, values=values, timeout=timeout)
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


def get_client() -> Client:
    """Return the current client of this process. Raises RuntimeError when there is none."""
    return cast(Client, base.get_client())
