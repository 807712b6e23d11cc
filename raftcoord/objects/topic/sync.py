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
    """Publishes messages on a topic, which retains them for subscribers within these bounds.

    The oldest messages are dropped as soon as one bound is exceeded. The bounds of the newest publish apply.

    Args:
        name: of the topic: a str, int, bytes or tuple of these.
        client: the client to use; None takes the current one.
        retention_count: how many messages the topic retains.
        retention_bytes: how many bytes of packed messages the topic retains.
        retention_age: how long the topic retains a message; None for ever.
        type: the type of the messages, such as `str` or a dataclass; see `Variable`.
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
            timeout: how long the call may take; None takes the client's own timeout.

        Raises:
            TypeError: a message of this type cannot be stored.
            ValueTooLarge: it is over 1 MiB.
            CallTimeout: the call timed out, and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        return self._client.run(self._aio.put(self._stored(message), timeout))

    def put_many(self, messages: Iterable[T], timeout: Timeout = None) -> range:
        """Publish several messages, all or none, next to each other; return their offsets.

        Raises, besides what `put` does:
            ValueTooLarge: more than 10 000 messages, or 8 MiB together.
        """
        return self._client.run(self._aio.put_many(list(map(self._stored, each_of(messages))), timeout))

    def status(self, timeout: Timeout = None) -> TopicStatus:
        """Return what the topic retains."""
        return self._client.run(self._aio.status(timeout))

    def delete(self, timeout: Timeout = None) -> bool:
        """Remove the topic with its messages; return whether it existed.

        Subscriptions that wait for a message raise `TopicDeleted`. Raises: as `put`.
        """
        return self._client.run(self._aio.delete(timeout))


@public("raftcoord")
class Sub(SyncTypedHandle, Generic[T]):
    """Reads the messages of a topic in order, independently of other subscriptions.

    A subscription begins when it is made; in asyncio, when it is awaited (`sub = await Sub("news")`) or first
    used. From then on it returns every message, also after failovers. Only messages that the topic drops
    before they are read are `missed`. The position is stored in this handle only, and pickled with it.

    One exception: a subscription to a topic without any message has no position yet. If the topic is deleted
    and made anew before the first message is read, it continues with the new topic.

    Args:
        name: of the topic: a str, int, bytes or tuple of these.
        from_offset: where to begin. None: with the next message that is published. "start": with the oldest
            message that is retained. Or an offset. For None and "start", this asks the replicas, and raises
            `CallTimeout` if none answers within the client's own timeout.
        client: the client to use; None takes the current one.
        prefetch: how many messages are fetched at a time.
        on_missed: called with the number of messages of each gap, when it is met; it has its own thread.
        read_from_followers: whether to fetch messages from a follower, to relieve the leader. They come in
            the same order, up to a heartbeat later. If the follower fails, another replica takes over.
        type: the type of the messages. One of another type raises `WrongType`; the next `get` returns the
            message after it.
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
        """The offset of the message that `get` returns next, unless that is missed.

        Raises:
            RuntimeError: the subscription was not awaited yet (in asyncio only).
        """
        with on_behalf_of_this_thread():
            return self._aio.offset

    @property
    def missed(self) -> int:
        """How many messages the topic has dropped before this subscription read them."""
        with on_behalf_of_this_thread():
            return self._aio.missed

    def get(self, timeout: Timeout = None) -> T:
        """Return the next message; wait until there is one.

        Args:
            timeout: None waits for ever, 0 does not wait.

        Raises:
            CallTimeout: no message came in time (a TimeoutError).
            TopicDeleted: the topic was deleted while the call waited.
        """
        return self._client.run(self._aio.get(timeout), self._value)

    def __iter__(self) -> Sub[T]:
        return self

    def __next__(self) -> T:
        return self._client.run(self._aio.__anext__(), self._value)
