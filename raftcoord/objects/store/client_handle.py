"""The asyncio client that users create: with the methods that are about many objects.

They import at their first call: most programs need few kinds of objects, and should start soon.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar, cast, overload

from raftcoord.client import client as base
from raftcoord.client.deadline import Deadline
from raftcoord.client.timeouts import Timeout
from raftcoord.protocol.public import public

if TYPE_CHECKING:
    from raftcoord.objects.store.names_handle import ObjectInfo
    from raftcoord.objects.store.pipeline_handle import Pipeline
    from raftcoord.objects.store.transaction_handle import Transaction
    from raftcoord.objects.store.watch_handle import Change

_R = TypeVar("_R")


@public("raftcoord.aio")
class Client(base.Client):
    """A session with a raftcoord cluster, for asyncio.

    Connects on first use, or with `connect` or `async with`. One connection carries any number of calls at a
    time. If the leader fails, the client finds the next one and repeats unanswered calls. Each call still
    takes effect only once.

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

    def names(
        self, prefix: str = "", *, kind: str | None = None, values: bool = False, timeout: Timeout = None
    ) -> AsyncIterator[ObjectInfo]:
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

        return NameListing(self, prefix, kind=kind, values=values, timeout=timeout).__aiter__()

    def watch(self, prefix: str, *, deleted: bool = True) -> AsyncIterator[Change]:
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

        return Watch(self, prefix, deleted=deleted).__aiter__()

    @overload
    async def transact(
        self, function: Callable[[Transaction], Coroutine[Any, Any, _R]], timeout: Timeout = None
    ) -> _R: ...
    @overload
    async def transact(self, function: Callable[[Transaction], _R], timeout: Timeout = None) -> _R: ...
    async def transact(
        self, function: Callable[[Transaction], Awaitable[_R] | _R], timeout: Timeout = None
    ) -> _R:
        """Call `function(transaction)`, and make the changes that it notes there: all of them, or none.

        What the function reads with `transaction.get` was so at one moment, and still is when its changes are
        made. If another client changes it meanwhile, the function is called again, whatever it raised. It
        should have no side effects of its own.

        Args:
            function: takes a `Transaction`. It may be a coroutine function.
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
        from raftcoord.objects.store.transaction_handle import transact

        deadline = Deadline(timeout, asyncio.get_running_loop().time, "a transaction")
        return await transact(self, function, deadline)

    def pipeline(self, timeout: Timeout = None) -> Pipeline:
        """Return a pipeline: writes that take effect in their order, and do not wait for their answers.

        The end of its `async with` block waits for them, and raises the first error. It is no transaction.

        Args:
            timeout: how long a write may take once those before it are done. None takes the client's own
                timeout, and waits for ever for room in a queue. 0 does not wait for room.
        """
        from raftcoord.objects.store.pipeline_handle import Pipeline

        return Pipeline(self, timeout)


def get_client() -> Client:
    """Return the current asyncio client. Raises RuntimeError when there is none."""
    return cast(Client, base.get_client())
