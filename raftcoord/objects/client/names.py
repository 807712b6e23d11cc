"""Paginated listing of objects by prefix, behind the synchronous and asyncio `Client.names`."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from raftcoord.client.client import AsyncClientBase
from raftcoord.client.client_info import ClientInfo
from raftcoord.client.deadline import Deadline
from raftcoord.client.reads.stale_reads import stale_read
from raftcoord.client.timeouts import Timeout, check_flags
from raftcoord.objects.store.operations import PAGE_NAMES_MAX, Entry, List, Page
from raftcoord.protocol.errors import exception_for
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name, pack_name, unpack_value

KINDS: Final = {  # wire tag -> public name
    "variables": "variable",
    "queues": "queue",
    "locks": "lock",
    "events": "event",
    "semaphores": "semaphore",
    "topics": "topic",
    "latches": "latch",
    "barriers": "barrier",
    "limits": "limit",
    "schedules": "schedule",
}
_TAGS: Final = {kind: tag for tag, kind in KINDS.items()}


@public("raftcoord")
class ObjectInfo(NamedTuple):
    """A description of one object, as listed by `Client.names`.

    Attributes:
        kind: "variable", "queue", "lock", "event", "semaphore", "topic", "latch", "barrier", "limit" (a rate
            limit) or "schedule". Objects of different kinds can share a name.
        size_bytes: its approximate size in the store.
        holders: up to ten clients that hold it, have claimed its items, or run it.
        waiting: the number of calls waiting for it.
        revision: a variable's revision, or the newest fencing token of a held object; otherwise 0.
        value: a variable's value if `values=True` was passed; otherwise None.
        waiters: up to ten waiting clients, in wait queue order.
        length: the number of items in a queue or messages in a topic; otherwise None.
        dead_letters: the name of a queue's dead-letter queue, or None.
        changed_ago_s: seconds since a variable changed, or since the newest holder acquired the object. None
            for other objects, and for changes made before `raftcoord upgrade`.
        waiting_for_s: seconds that the oldest call has been waiting; None if no call is waiting.
    """

    name: Name
    kind: str
    size_bytes: int
    holders: tuple[ClientInfo, ...]
    waiting: int
    revision: int
    value: Any = None
    waiters: tuple[ClientInfo, ...] = ()
    length: int | None = None
    dead_letters: Name | None = None
    changed_ago_s: float | None = None
    waiting_for_s: float | None = None


def checked_prefix(prefix: str) -> str:
    """Validate and return a key prefix. Raises TypeError or ValueError."""
    if not isinstance(prefix, str):
        raise TypeError(f"prefix must be a str, not {type(prefix).__qualname__}")
    if "*" in prefix and not prefix.endswith("/"):
        parent = prefix[: prefix.rfind("/", 0, prefix.index("*")) + 1]
        found = "all names with that prefix" if parent else "all names"
        raise ValueError(
            f"a prefix cannot contain wildcards: instead of {prefix!r:.100}, use {parent!r:.100} for {found}"
        )
    if prefix and not prefix.endswith("/"):
        raise ValueError(
            f"a prefix must end with a slash, as in {prefix + '/'!r:.100}, so that it matches no "
            "unrelated names"
        )
    if prefix:
        pack_name(prefix)  # checks the length
    return prefix


class NameScope(NamedTuple):
    """The string names in a namespace that start with `prefix`, or all its names if `prefix` is empty.

    Attributes:
        namespace: None selects names outside any namespace, or the whole store if `prefix` is empty.
    """

    namespace: str | None
    prefix: str = ""


class NameListing:
    """Reads a listing of objects page by page.

    Args:
        prefix: a key prefix in the client's namespace, or a `NameScope`, which need not end with a slash.
        kind: as in `ObjectInfo`; None for all kinds.
        waited_for: list only objects that have waiters.
        held: list only objects that a client holds.
        timeout: time limit for each page.
        after: continue after this name, the last of an earlier listing.
        allow_stale: use stale reads, which any replica serves even without a leader; see `age_s`.
        unpack: converts the packed values.

    Attributes:
        age_s: an approximate upper bound on the staleness of the latest page; None if unknown.
        number: the store's counter when the first page was read. Later changes have higher numbers.
        last_number: the same for the latest page.
        after: the last name read, or None when no more names follow.
    """

    def __init__(
        self,
        client: AsyncClientBase,
        prefix: str | NameScope = "",
        *,
        kind: str | None = None,
        values: bool = False,
        waited_for: bool = False,
        held: bool = False,
        timeout: Timeout = None,
        after: bytes | None = None,
        page_names_max: int = PAGE_NAMES_MAX,
        allow_stale: bool = False,
        unpack: Callable[[bytes], Any] = unpack_value,
    ) -> None:
        check_flags(values=values)
        if kind is not None and kind not in _TAGS:
            raise ValueError(f"kind must be one of {', '.join(_TAGS)}, not {kind!r:.100}")
        self._client, self._timeout, self._unpack = client, timeout, unpack
        self._namespace = client.namespace
        scope = (
            prefix if isinstance(prefix, NameScope) else NameScope(client.namespace, checked_prefix(prefix))
        )
        self._operation = List(
            None if scope.namespace is None else pack_name(scope.namespace),
            scope.prefix,
            after,
            "" if kind is None else _TAGS[kind],
            page_names_max,
            bool(values),
            waited_for,
            held,
        )
        self.number = self.last_number = 0
        self.after = after
        self.age_s: float | None = 0.0
        self._allow_stale, self._is_exhausted = allow_stale, False

    async def __aiter__(self) -> AsyncIterator[ObjectInfo]:
        while (page := await self.next_page()) is not None:
            for info in page:
                yield info

    async def next_page(self) -> list[ObjectInfo] | None:
        """Return the next page, which may be empty, or None after the last page.

        Raises:
            CallTimeout: no replica responded in time.
        """
        if self._is_exhausted:
            return None
        number, last, entries = await self._fetch_page()
        self.number, self.last_number = self.number or number, number
        self._is_exhausted, self.after = last is None, last
        if last is not None:
            self._operation = replace(self._operation, after=last)
        return [to_object_info(Entry(*entry), self._namespace, self._unpack) for entry in entries or ()]

    async def _fetch_page(self) -> Page:
        deadline = Deadline(self._timeout, asyncio.get_running_loop().time, "a list of names")
        while True:
            code, payload = await self._request(deadline)
            if code:
                raise exception_for(code, f"cannot list names: {payload}")
            if payload[2] is not None:
                page: Page = payload
                return page

    async def _request(self, deadline: Deadline) -> tuple[int, Any]:
        if not self._allow_stale:
            return await self._client.request(self._operation, deadline.left_s() or None)
        code, payload, self.age_s = await stale_read(self._client, self._operation, deadline)
        return code, payload


def to_object_info(
    entry: Entry, namespace: str | None, unpack: Callable[[bytes], Any] = unpack_value
) -> ObjectInfo:
    """Convert a wire entry to an `ObjectInfo` whose names are relative to `namespace`."""
    dead_letters = entry.dead_letters
    return ObjectInfo(
        strip_namespace(namespace, entry.name),
        KINDS.get(entry.kind, entry.kind),
        entry.size_bytes,
        tuple(ClientInfo(*holder) for holder in entry.holders),
        entry.waits,
        entry.revision,
        None if entry.value is None else unpack(entry.value),
        tuple(ClientInfo(*waiter) for waiter in entry.waiters),
        entry.length,
        None if dead_letters is None else _strip_own_namespace(namespace, dead_letters),
        None if entry.changed_ms_ago is None else entry.changed_ms_ago / 1000,
        None if entry.waits_for_ms is None else entry.waits_for_ms / 1000,
    )


def _strip_own_namespace(namespace: str | None, packed: bytes) -> Name:
    """Unpack a name, and strip the namespace only if it is `namespace`."""
    name: Any = unpack_value(packed)
    is_within = namespace is not None and type(name) is tuple and name[0] == namespace
    relative: Name = name[1] if is_within else name
    return relative


def strip_namespace(namespace: str | None, packed: bytes) -> Name:
    """Unpack a name that is known to be in `namespace`, and strip the namespace."""
    name: Any = unpack_value(packed)
    relative: Name = name if namespace is None else name[1]
    return relative
