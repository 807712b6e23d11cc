# `make generate` writes this file from the `*handle.py` next to it. Edit those, and run it again.
"""The synchronous objects of this folder; `raftcoord.sync.handle` says what they have in common."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import UnionType
from typing import Generic

from raftcoord.client.handle import each_of
from raftcoord.client.ownership import on_behalf_of_this_thread
from raftcoord.client.timeouts import Timeout
from raftcoord.client.typed_values import T
from raftcoord.objects.topic import handle
from raftcoord.objects.topic.handle import PREFETCH, RETENTION_BYTES, RETENTION_COUNT, TopicStatus
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.client import Client
from raftcoord.sync.handle import SyncTypedHandle, given_or_current, on_callback_thread


@public("raftcoord")
class Pub(SyncTypedHandle, Generic[T]):
    """A publisher for a pub/sub topic, which is a replicated log of messages.

    The topic drops its oldest messages as soon as any retention limit is exceeded. The limits of the latest
    publish apply.

    Args:
        name: the topic name: a str, int, bytes or a tuple of these.
        client: the client to use; defaults to the current client.
        retention_count: the maximum number of retained messages.
        retention_bytes: the maximum total size of the retained messages, after serialization.
        retention_age: the maximum age of a retained message; None for no limit.
        type: the message type, such as `str` or a dataclass. See `Variable`.
    """

    _aio: handle.Pub[T]

    def __init__(
        self,
        name: Name,
        client: Client | None = None,
        *,
        retention_count: int = RETENTION_COUNT,
        retention_bytes: int = RETENTION_BYTES,
        retention_age: Timeout = None,
        type: type[T] | UnionType | None = None,
    ) -> None:
        client = given_or_current(client)
        aio = handle.Pub(
            name,
            client.aio,
            retention_count=retention_count,
            retention_bytes=retention_bytes,
            retention_age=retention_age,
            type=type,
        )
        SyncTypedHandle.__init__(self, client, aio)

    def put(self, message: T, timeout: Timeout = None) -> int:
        """Publish a message and return its offset.

        Args:
            timeout: the time limit for the call; None uses the client's default timeout.

        Raises:
            TypeError: the message has an unsupported type.
            ValueTooLarge: the serialized message exceeds 1 MiB.
            CallTimeout: the call timed out and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        return self._client.run(self._aio.put(self._stored(message), timeout))

    def put_many(self, messages: Iterable[T], timeout: Timeout = None) -> range:
        """Publish several messages atomically, and return their consecutive offsets.

        Raises the same errors as `put`, and `ValueTooLarge` for more than 10,000 messages or 8 MiB in total.
        """
        return self._client.run(self._aio.put_many(list(map(self._stored, each_of(messages))), timeout))

    def status(self, timeout: Timeout = None) -> TopicStatus:
        """Return the offsets and the total size of the retained messages."""
        return self._client.run(self._aio.status(timeout))

    def delete(self, timeout: Timeout = None) -> bool:
        """Delete the topic and its messages. Return whether it existed.

        Blocked subscribers raise `TopicDeleted`. Timeouts raise the same errors as in `put`.
        """
        return self._client.run(self._aio.delete(timeout))


@public("raftcoord")
class Sub(SyncTypedHandle, Generic[T]):
    """A subscription to a pub/sub topic. It reads the messages in order, independently of other
    subscriptions.

    A subscription starts when it is created or, in asyncio, when it is awaited (`sub = await Sub("news")`) or
    first used. From then on it returns every message, even across a failover. Messages that the topic drops
    before they are read are counted in `missed`. The position is kept only in this handle, and is pickled
    with it.

    A subscription to a topic that has never had a message has no position yet. If that topic is deleted and
    recreated before the first read, the subscription continues with the new topic.

    Args:
        name: the topic name: a str, int, bytes or a tuple of these.
        from_offset: where to start: an offset, None for the next message published, or "start" for the oldest
            retained message. None and "start" query the cluster, and raise `CallTimeout` if it does not
            respond within the client's default timeout.
        client: the client to use; defaults to the current client.
        prefetch: the maximum number of messages to fetch per round trip.
        on_missed: called with the number of messages in each gap; it has its own thread.
        read_from_followers: read from a follower to take load off the leader. Messages arrive in the same
            order, up to one heartbeat later. If the follower fails, the client switches to another replica.
        type: the message type. A message of another type raises `WrongType`, and the next `get` continues
            after it.
    """

    _aio: handle.Sub[T]

    def __init__(
        self,
        name: Name,
        from_offset: int | str | None = None,
        client: Client | None = None,
        *,
        prefetch: int = PREFETCH,
        on_missed: Callable[[int], object] | None = None,
        read_from_followers: bool = False,
        type: type[T] | UnionType | None = None,
    ) -> None:
        client = given_or_current(client)
        aio = handle.Sub(
            name,
            from_offset,
            client.aio,
            prefetch=prefetch,
            on_missed=on_callback_thread(on_missed),
            read_from_followers=read_from_followers,
            type=type,
        )
        SyncTypedHandle.__init__(self, client, aio)
        self._awaited()

    @property
    def offset(self) -> int:
        """The offset of the next message, not of the message just returned. To resume, pass it as
        `from_offset`.

        Raises:
            RuntimeError: the subscription has not been awaited yet (asyncio only).
        """
        with on_behalf_of_this_thread():
            return self._aio.offset

    @property
    def missed(self) -> int:
        """The number of messages that the topic dropped before this subscription could read them."""
        with on_behalf_of_this_thread():
            return self._aio.missed

    def get(self, timeout: Timeout = None) -> T:
        """Return the next message, blocking until there is one.

        Args:
            timeout: how long to wait; None waits indefinitely, and 0 does not wait.

        Raises:
            CallTimeout: no message arrived in time (a TimeoutError).
            TopicDeleted: the topic was deleted during the wait.
        """
        return self._client.run(self._aio.get(timeout), self._value)

    def __iter__(self) -> Sub[T]:
        return self

    def __next__(self) -> T:
        return self._client.run(self._aio.__anext__(), self._value)
