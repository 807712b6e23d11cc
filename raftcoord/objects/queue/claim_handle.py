"""An item of a queue that a client works on, for asyncio.

Invariants:
  1. A claim takes one item at most, and ends once: by `ack`, by `nack`, or with its session.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Generator, Sequence
from types import TracebackType
from typing import Any, ClassVar, Generic, NamedTuple, NoReturn

from raftcoord.client.callbacks import check_function
from raftcoord.client.client import Client
from raftcoord.client.handle import Errors, Handle, TimeoutMessages, checked_count
from raftcoord.client.holdings import Hold, Holdings
from raftcoord.client.lease_handle import Guard, LeaseHandle
from raftcoord.client.logs import get_logger
from raftcoord.client.session.grant_handoff import undo_unless_accepted
from raftcoord.client.timeouts import Timeout, parse_delay_ms
from raftcoord.client.typed_values import T
from raftcoord.objects.queue.operations import (
    CLAIMED_MAX,
    Ack,
    Claimed,
    ClaimLabelled,
    ClaimMany,
    Nack,
    TimedOptions,
    as_timed_options,
)
from raftcoord.objects.queue.operations import Claim as ClaimItem
from raftcoord.objects.queue.options_handle import DeclaredOptions
from raftcoord.protocol.errors import (
    CallTimeout,
    Code,
    QueueClosed,
    RaftcoordError,
    SessionLost,
    UnsupportedVersion,
)
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name, unpack_value
from raftcoord.protocol.versions import ITEM_HEADERS_SINCE

logger = get_logger(__name__)


class Source(NamedTuple):
    """What a claim needs of the handle of a queue."""

    name: Name
    key: bytes
    options: DeclaredOptions
    unpack: Callable[[bytes], Any]


async def request_claims(
    handle: Handle, sources: Sequence[Source], count: int, timeout: Timeout
) -> list[Claimed]:
    """Claim items of these queues; each must be given to a `Claim` before anything else is awaited."""
    options = [as_timed_options(source.options.__enter__()) for source in sources]
    operation = ClaimMany([source.key for source in sources], count, options if any(options) else [])
    result = await handle._call(operation, timeout)
    for source, _ in zip(sources, operation.options, strict=False):
        source.options.__exit__(None)
    return result


def describe_queues(sources: Sequence[Source]) -> str:
    """Return what messages call these queues."""
    if len(sources) == 1:
        return f"queue {sources[0].name!r:.200}"
    return f"the group of queue {sources[0].name!r:.200} and {len(sources) - 1} more"


def check_options_conflict(sources: Sequence[Source], code: int, payload: Any) -> None:
    """Learn from an answer that is not OK. Raises InconsistentOptions if the options are the reason."""
    if code == Code.CONFLICT and len(sources) > 1:
        sources = [sources[payload[2]]]
    for source in sources:
        source.options.check_conflict(describe_queues((source,)), code, payload)


async def claim_many(
    handle: Handle,
    sources: Sequence[Source],
    count: int,
    timeout: Timeout,
    on_lost: Callable[[], object] | None,
) -> list[Claim[Any]]:
    """Return claims that have begun; see `Queue.claim_many`."""
    if on_lost is not None:
        check_function(on_lost, "on_lost")  # later, the items would be held by nobody
    claims: list[Claim[Any]] = []
    for claimed in await request_claims(handle, sources, checked_count(count, CLAIMED_MAX, "count"), timeout):
        claim: Claim[Any] = Claim(handle.client, (sources[claimed[0]],), timeout, on_lost)
        claim._set_item(*claimed[1:])
        claims.append(claim)
    return claims


@public("raftcoord.aio")
class Claim(LeaseHandle, Generic[T]):
    """The first item of a queue, held until it is acknowledged or put back; see `Queue.claim`.

    Its `name` is that of the queue which the item is from.
    """

    KIND: ClassVar[str] = "queue"
    TIMEOUT_MESSAGES: ClassVar[TimeoutMessages] = dict.fromkeys(
        (ClaimItem, ClaimLabelled, ClaimMany), "stayed empty"
    )
    ERRORS: ClassVar[Errors] = {Code.NOT_HOLDER: (QueueClosed, "was closed, and its claims are void")}

    def __init__(
        self,
        client: Client,
        sources: Sequence[Source],
        timeout: Timeout,
        on_lost: Callable[[], object] | None,
    ) -> None:
        # Not the constructor of the base: the queue has checked and packed its name already.
        self._client = client
        self._timeout = timeout
        self._on_lost = on_lost
        self._bind_sources(sources)
        self._loop: ClaimLoop[T] | None = None  # which waits for the acknowledgement, if its block does not
        self._item: tuple[bytes, int, bytes | None] | None = None
        self._hold: Hold | None = None
        self._is_acquiring = False
        self.last_error_code: int | None = None  # the last code other than OK; in an outage there is none

    def _bind_sources(self, sources: Sequence[Source]) -> None:
        self._sources = sources
        self._name, self._key, _, self._unpack = sources[0]
        self._holdings = Holdings(f"a claim of {self._what}", self._on_lost)  # not the queue is lost

    @property
    def _what(self) -> str:
        return describe_queues(self._sources)

    def __repr__(self) -> str:
        state = "not taken" if self._hold is None else f"fence={self._hold.fence}"
        return f"<aio.Claim {self._name!r} {state}>"

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError("a claim belongs to the client that made it, and cannot be pickled")

    @property
    def fence(self) -> int:
        """The number of the claim: larger than that of every earlier grant of anything in the store.

        Raises:
            NotHolder: the claim has no item yet, or has ended.
            LockLost: the claim was lost.
        """
        return self._holdings.current(self._hold).fence

    @property
    def value(self) -> T:
        """The item."""
        value: T = self._unpack(self._content()[0])
        return value

    @property
    def deliveries(self) -> int:
        """How often the item has been delivered, this time included."""
        return self._content()[1]

    @property
    def headers(self) -> dict[str, str]:
        """The `headers` with which the item was put; an empty dict if there were none."""
        packed = self._content()[2]
        headers: dict[str, str] = {} if packed is None else unpack_value(packed)
        return headers

    async def ack(self, timeout: Timeout = None) -> None:
        """Acknowledge the item: it is done, and removed for good.

        Raises:
            NotHolder: the claim has ended before.
            LockLost: the client's session ended, and the item returned to the queue.
            QueueClosed: the queue was closed, and its items were removed.
            OutcomeUnknown: the call timed out; the client repeats it in the background.
        """
        await self._end(lambda fence: Ack(self._key, fence), timeout)

    async def nack(self, delay: Timeout = None, timeout: Timeout = None) -> None:
        """Put the item back: it returns to the head of the queue after a delay. Raises: as `ack`.

        Items that have returned stand there in the order in which they first came.

        Args:
            delay: None takes the `retry_delay` of the queue, doubled with each delivery; 0 is at once.
        """
        delay_ms = None if delay is None else parse_delay_ms(delay, what="delay")
        await self._end(lambda fence: Nack(self._key, fence, delay_ms), timeout)

    def __await__(self) -> Generator[Any, None, Claim[T]]:
        yield from self._acquire_item().__await__()
        return self

    async def __aenter__(self) -> Claim[T]:
        await self._enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._exit(self._hold, error)

    def guard(self) -> Guard[Claim[T]]:
        """Like the claim itself, for a block that must stop as soon as the claim is lost.

        When the claim is lost, the task inside the block is cancelled, and the block raises `LockLost`.
        """
        return Guard(self, self._enter)

    async def _enter(self) -> Hold:
        await self._acquire_item()
        return self._holdings.current(self._hold)  # raises if the claim has ended: nobody holds the item

    async def _exit(self, hold: Hold | None, error: BaseException | None) -> None:
        if hold in tuple(self._holdings):  # else `ack` or `nack` was called inside the block
            await super()._exit(hold, error)

    def _content(self) -> tuple[bytes, int, bytes | None]:
        if self._item is None:
            raise RuntimeError("the claim has no item yet: await it, or enter it with `async with`")
        return self._item

    async def _acquire_item(self) -> None:
        if self._item is not None:
            return
        if self._is_acquiring:
            raise RuntimeError("another task awaits this claim already: make a claim for each task")
        self._is_acquiring = True
        try:
            self._set_item(*await self._take())
        finally:
            self._is_acquiring = False

    def _set_item(self, fence: int, blob: bytes, deliveries: int, headers: bytes | None = None) -> None:
        self._hold = self._remember(fence)
        self._item = blob, deliveries, headers
        undo_unless_accepted(self._forget_item)

    async def _take(self) -> tuple[Any, ...]:
        declared = self._sources[0].options
        if len(self._sources) > 1 or isinstance(declared.as_defaults, TimedOptions):
            (claimed,) = await request_claims(self, self._sources, 1, self._timeout)
            self._bind_sources((self._sources[claimed[0]],))
            return claimed[1:]
        deadline = self._deadline(self._timeout)
        with declared as options:
            version = self._client.cluster_version
            if version is None or version >= ITEM_HEADERS_SINCE:
                try:
                    return await self._call(ClaimLabelled(self._key, options), deadline.left_s())
                except UnsupportedVersion:  # then no item has headers
                    self.last_error_code = None
            return await self._call(ClaimItem(self._key, options), deadline.left_s())

    def _forget_item(self) -> None:
        self._item = self._hold = None

    async def _end(self, operation_for: Callable[[int], Operation[None]], timeout: Timeout) -> None:
        self._content()
        assert self._hold is not None
        await self._release_hold(self._hold, operation_for, timeout)

    async def _release_after(self, hold: Hold | None, error: BaseException | None) -> None:
        if error is not None:
            await self.nack()
        elif self._loop is None:
            await self.ack()
        else:
            await self._loop.start_ack(self)

    def _raise_for_code(self, code: int, payload: Any) -> NoReturn:
        self.last_error_code = code
        check_options_conflict(self._sources, code, payload)
        super()._raise_for_code(code, payload)


class ClaimLoop(Generic[T]):
    """Makes the claims of `Queue.claims`, one after the other."""

    def __init__(
        self,
        handle: Handle,
        sources: Sequence[Source],
        timeout: Timeout,
        on_lost: Callable[[], object] | None,
        *,
        ack_with_next: bool,
    ) -> None:
        self._handle = handle
        self._sources = sources
        self._timeout = timeout
        self._on_lost = on_lost
        self._ack_with_next = ack_with_next
        self._last: Claim[T] | None = None
        self._acks: set[asyncio.Task[None]] = set()  # under way
        self._failure: RaftcoordError | None = None  # of the first one that failed

    def __repr__(self) -> str:
        return f"<ClaimLoop of {self._handle!r} acks={len(self._acks)}>"

    async def next(self) -> Claim[T] | None:
        """Return a claim that has begun, or None if the loop ends."""
        claim = None
        if self._acks and self._failure is None:
            # It does not wait: if an acknowledgement fails, the caller would not learn of it meanwhile.
            with contextlib.suppress(CallTimeout, SessionLost):
                claim = await self._claim(0)
            if claim is None and self._acks:
                await asyncio.wait(self._acks)
        if claim is None and self._failure is not None:
            raise self._failure
        self._last = claim or await self._wait()
        return self._last

    def _claim(self, timeout: Timeout) -> Claim[T]:
        claim: Claim[T] = Claim(self._handle.client, self._sources, timeout, self._on_lost)
        claim._loop = self if self._ack_with_next else None
        return claim

    async def _wait(self) -> Claim[T] | None:
        if self._last is not None and self._last.last_error_code == Code.NOT_HOLDER:
            return None  # the queue was closed while its client worked; another wait would be for a new queue
        deadline = self._handle._deadline(self._timeout)
        while True:
            claim = self._claim(deadline.left_s())
            try:
                return await claim
            except (CallTimeout, QueueClosed):
                if claim.last_error_code is None:  # then nobody knows whether there are items
                    raise
                return None
            except SessionLost:  # while it waited: there was no item to lose
                if self._handle.client.closed:
                    raise

    async def start_ack(self, claim: Claim[T]) -> None:
        """Send the acknowledgement of a claim, and do not wait for the answer."""
        task = self._handle.client.core.background.start(self._ack(claim))
        self._acks.add(task)
        task.add_done_callback(self._acks.discard)
        await asyncio.sleep(0)  # the call begins: a client that is closed next waits for it

    async def _ack(self, claim: Claim[T]) -> None:
        try:
            await claim.ack()
        except RaftcoordError as error:  # logged as well: the caller may have left the loop
            logger.warning("release_failed object=%s error=%r", claim._what, error)
            self._failure = self._failure or error
