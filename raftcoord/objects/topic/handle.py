"""Messages that any number of subscribers read, each at its own pace, for asyncio.

Invariants:
  1. A subscription returns every message from its offset on, in order and once, or counts it as missed.
  2. Its position moves only in the step in which messages arrive. So a cancelled call or a lost session
     neither skips nor repeats a message.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Generator, Iterable
from types import UnionType
from typing import Any, ClassVar, Final, NamedTuple

from raftcoord.client.background import LoopLocal
from raftcoord.client.callbacks import wrap_callback
from raftcoord.client.client import Client
from raftcoord.client.deadline import Deadline
from raftcoord.client.handle import Errors, TimeoutMessages, checked_count
from raftcoord.client.logs import get_logger
from raftcoord.client.session.grant_handoff import undo_unless_accepted
from raftcoord.client.timeouts import Timeout, parse_duration_ms
from raftcoord.client.typed_handle import TypedHandle
from raftcoord.client.typed_values import T
from raftcoord.objects.queue.handle import pack_items
from raftcoord.objects.topic.operations import BYTES_MAX, MESSAGES_MAX, Delete, Publish, Read, Status
from raftcoord.protocol.errors import CallTimeout, Code, Rejected, SessionLost
from raftcoord.protocol.operation import BATCH_ITEMS_MAX, SEQUENCE_MAX
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name

logger = get_logger(__name__)


RETENTION_COUNT: Final = 10_000
RETENTION_BYTES: Final = 64 * 1024 * 1024
PREFETCH: Final = 100
START: Final = "start"


@public("raftcoord")
class TopicDeleted(Rejected):
    """The topic was deleted.

    Cause: Another client called `delete`, or `from_offset` belongs to a topic that was deleted.

    Cure: Make a new subscription: it reads the new topic of that name.
    """


_NO_NEW_MESSAGE: Final = "had no new message"
_TOPIC_ERRORS: Final[Errors] = {
    Code.CLOSED: (TopicDeleted, "was deleted"),
    Code.EMPTY: (CallTimeout, "has no new message"),
}


@public("raftcoord")
class TopicStatus(NamedTuple):
    """What a topic retains: the messages with the offsets from `first_offset` to `next_offset - 1`."""

    first_offset: int
    next_offset: int
    bytes: int


@public("raftcoord.aio")
class Pub(TypedHandle[T]):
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

    KIND: ClassVar[str] = "topic"
    ERRORS: ClassVar[Errors] = _TOPIC_ERRORS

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
        self._retention = check_retention(retention_count, retention_bytes, retention_age)
        self._retention_options = {
            "retention_count": retention_count,
            "retention_bytes": retention_bytes,
            "retention_age": retention_age,
        }
        super().__init__(name, client, type=type)

    def _options(self) -> dict[str, Any]:
        return {**super()._options(), **self._retention_options}

    async def put(self, message: T, timeout: Timeout = None) -> int:
        """Publish a message and return its offset.

        Args:
            timeout: how long the call may take; None takes the client's own timeout.

        Raises:
            TypeError: a message of this type cannot be stored.
            ValueTooLarge: it is over 1 MiB.
            CallTimeout: the call timed out, and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        first, _ = await self._call(Publish(self._key, *self._retention, [self._pack(message)]), timeout)
        return first

    async def put_many(self, messages: Iterable[T], timeout: Timeout = None) -> range:
        """Publish several messages, all or none, next to each other; return their offsets.

        Raises, besides what `put` does:
            ValueTooLarge: more than 10 000 messages, or 8 MiB together.
        """
        blobs = pack_items(messages, self._pack)
        if not blobs:
            return range(0)
        first, next_offset = await self._call(Publish(self._key, *self._retention, blobs), timeout)
        return range(first, next_offset)

    async def status(self, timeout: Timeout = None) -> TopicStatus:
        """Return what the topic retains."""
        return TopicStatus(*await self._call(Status(self._key), timeout))

    async def delete(self, timeout: Timeout = None) -> bool:
        """Remove the topic with its messages; return whether it existed.

        Subscriptions that wait for a message raise `TopicDeleted`. Raises: as `put`.
        """
        return await self._call(Delete(self._key), timeout)


class _FollowerRead(NamedTuple):
    """A read under way that any replica may answer."""

    offset: int
    task: asyncio.Task[tuple[int, Any] | None]


@public("raftcoord.aio")
class Sub(TypedHandle[T]):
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
        on_missed: called with the number of messages of each gap, when it is met; it must not block.
        read_from_followers: whether to fetch messages from a follower, to relieve the leader. They come in
            the same order, up to a heartbeat later. If the follower fails, another replica takes over.
        type: the type of the messages. One of another type raises `WrongType`; the next `get` returns the
            message after it.
    """

    KIND: ClassVar[str] = "topic"
    ERRORS: ClassVar[Errors] = _TOPIC_ERRORS
    TIMEOUT_MESSAGES: ClassVar[TimeoutMessages] = {Read: _NO_NEW_MESSAGE}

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
        self._from_offset = check_from_offset(from_offset)
        self._prefetch = check_prefetch(prefetch)
        super().__init__(name, client, type=type)
        self._on_missed = None if on_missed is None else wrap_callback(on_missed, "on_missed")
        self._read_from_followers = read_from_followers
        self._follower_read: LoopLocal[_FollowerRead] = LoopLocal()
        self._is_offset_validated = not isinstance(from_offset, int)  # the leader has not checked it yet
        self._offset = from_offset if isinstance(from_offset, int) else None
        self._messages: deque[bytes] = deque()
        self._missed = 0

    def _options(self) -> dict[str, Any]:
        where = self._from_offset if self._offset is None else self._offset
        return {
            **super()._options(),
            "from_offset": where,
            "prefetch": self._prefetch,
            "read_from_followers": self._read_from_followers,
        }

    @property
    def offset(self) -> int:
        """The offset of the message that `get` returns next, unless that is missed.

        Raises:
            RuntimeError: the subscription was not awaited yet (in asyncio only).
        """
        if self._offset is None:
            raise RuntimeError(f"{self._what}: the subscription has not begun; await it first")
        return self._offset

    @property
    def missed(self) -> int:
        """How many messages the topic has dropped before this subscription read them."""
        return self._missed

    async def subscribe(self, timeout: Timeout = None) -> None:
        """Begin the subscription now, unless it has begun.

        Args:
            timeout: how long the call may take; None takes the client's own timeout.

        Raises:
            CallTimeout: the call timed out.
        """
        if self._offset is None:
            first, next_offset, _ = await self._call(Status(self._key), timeout)
            if self._offset is None:  # another task may have been quicker
                self._offset = first if self._from_offset == START else next_offset

    def __await__(self) -> Generator[Any, None, Sub[T]]:
        yield from self.subscribe().__await__()
        return self

    async def get(self, timeout: Timeout = None) -> T:
        """Return the next message; wait until there is one.

        Args:
            timeout: None waits for ever, 0 does not wait.

        Raises:
            CallTimeout: no message came in time (a TimeoutError).
            TopicDeleted: the topic was deleted while the call waited.
        """
        deadline = self._deadline(timeout)
        await self._ensure_subscribed(deadline)
        while not self._messages:
            await self._fetch(deadline)
        assert self._offset is not None
        self._offset += 1
        blob = self._messages.popleft()
        undo_unless_accepted(lambda: self._put_back(blob))
        return self._unpack(blob)

    def _put_back(self, blob: bytes) -> None:
        """Return a message next that its caller never got."""
        assert self._offset is not None
        self._offset -= 1
        self._messages.appendleft(blob)

    def __aiter__(self) -> Sub[T]:
        return self

    async def __anext__(self) -> T:
        return await self.get()

    async def _ensure_subscribed(self, deadline: Deadline) -> None:
        """Subscribe as a part of waiting for a message."""
        while self._offset is None:
            left_s = deadline.left_s()
            try:
                await self.subscribe(left_s)
            except CallTimeout:
                if left_s is not None:
                    raise

    async def _fetch(self, deadline: Deadline) -> None:
        """Fetch messages from the present offset on; do nothing if another task was quicker."""
        offset = self._offset
        assert offset is not None
        result = await self._read(offset, deadline)
        if result is None or self._messages or self._offset != offset:
            return
        next_offset, missed, blobs = result
        self._offset = next_offset - len(blobs)
        self._messages.extend(blobs)
        if missed:
            self._report_missed(missed)

    async def _read(self, offset: int, deadline: Deadline) -> Any:
        """Return the messages from an offset on; None if the question must be repeated."""
        # Offset 0 is where the topic begins, which only the leader knows.
        if not (self._read_from_followers and offset) or deadline.timeout_s == 0:
            return await self._call(Read(self._key, offset, self._prefetch), deadline)
        if not self._is_offset_validated:
            return await self._validate_offset(offset, deadline.left_s())
        return await self._read_from_follower(offset, deadline)

    async def _validate_offset(self, offset: int, timeout_s: float | None) -> Any:
        """As `_read`, from the leader, without waiting: is the offset one of this store?"""
        try:
            operation = Read(self._key, offset, self._prefetch, wait=False)
            code, payload = await self._client.request(operation, timeout_s)
        except CallTimeout:
            if timeout_s is not None:
                raise
            return None
        if code and code != Code.EMPTY:
            self._raise_for_code(code, payload)
        self._is_offset_validated = True
        return payload

    async def _read_from_follower(self, offset: int, deadline: Deadline) -> Any:
        """As `_read`, from any replica. If a call leaves its read unfinished, the next call uses it."""
        read = self._follower_read.value
        if read is None or read.offset != offset:
            task = await self._client.subscribe(Read(self._key, offset, self._prefetch))
            read = self._follower_read.value = _FollowerRead(offset, task)
        await asyncio.wait({read.task}, timeout=deadline.left_s())
        if not read.task.done():
            raise self._timeout_error(_NO_NEW_MESSAGE, deadline)
        if self._follower_read.value is read:
            self._follower_read.value = None
        if read.task.cancelled():
            if self._client.closed:
                raise SessionLost("the client was closed")
            return None  # the program has cancelled all tasks of its loop
        code, payload = read.task.result() or (Code.EMPTY, None)
        if code == Code.NOT_LEADER:  # no replica can be reached for such reads: see `follower_reads.NOBODY`
            return await self._call(Read(self._key, offset, self._prefetch), deadline)
        if code and code != Code.EMPTY:
            self._raise_for_code(code, payload)
        return payload

    def _report_missed(self, count: int) -> None:
        self._missed += count
        logger.warning("messages_missed topic=%r count=%d offset=%s", self._name, count, self._offset)
        if self._on_missed is not None:
            try:
                self._on_missed(count)
            except Exception:  # the user's fault must not lose the messages
                logger.exception("on_missed_failed topic=%r", self._name)


def check_retention(count: int, size_bytes: int, age: Timeout) -> tuple[int, int, int]:
    """Return a retention: messages, bytes, milliseconds. Raises TypeError or ValueError."""
    checked_count(count, MESSAGES_MAX, "retention_count")
    checked_count(size_bytes, BYTES_MAX, "retention_bytes")
    return count, size_bytes, 0 if age is None else parse_duration_ms(age, what="retention_age")


def check_from_offset(from_offset: int | str | None) -> int | str | None:
    """Return where a subscription begins. Raises TypeError or ValueError."""
    if from_offset is None or from_offset == START:
        return from_offset
    if isinstance(from_offset, str):
        raise ValueError(f"from_offset is {START!r}, an offset or None, not {from_offset!r}")
    if type(from_offset) is not int:
        raise TypeError(f"an offset must be an int, not {type(from_offset).__qualname__}")
    if not 0 <= from_offset <= SEQUENCE_MAX:
        raise ValueError(f"an offset is at least 0, not {from_offset}")
    return from_offset


def check_prefetch(prefetch: int) -> int:
    """Return how many messages are fetched at a time. Raises TypeError or ValueError."""
    return checked_count(prefetch, BATCH_ITEMS_MAX, "prefetch")
