"""Names by prefix, for `Client.names` of both flavours: they ask for one page after the other."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from raftcoord.client.client import Client
from raftcoord.client.client_info import ClientInfo
from raftcoord.client.deadline import Deadline
from raftcoord.client.stale_reads import stale_read
from raftcoord.client.timeouts import Timeout
from raftcoord.objects.store.operations import PAGE_NAMES_MAX, Entry, List, Page
from raftcoord.protocol.errors import Code, exception_for
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name, pack_name, unpack_value

KINDS: Final = {  # as the replicas name them, and as programs do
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
    """An object in a list of names.

    Attributes:
        kind: "variable", "queue", "lock", "event", "semaphore", "topic", "latch", "barrier", "limit" (of a
            rate) or "schedule". One name may stand for an object of each kind.
        size_bytes: about what it takes of the store.
        holders: clients that hold it, work on its items, or run it; at most ten.
        waiting: how many calls wait for it.
        revision: of a variable; of what is held, the newest fence; else 0.
        value: of a variable, if you asked for values; else None.
        waiters: clients whose calls wait for it, in line; at most ten.
        length: how many items a queue has, or messages a topic; else None.
        dead_letters: the queue for items that this one cannot deliver.
        changed_ago_s: how many seconds ago a variable changed, or the last holder got what it holds. None for
            others, and for changes before `raftcoord upgrade`.
        waiting_for_s: for how many seconds the first call has been waiting; None if none waits.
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
    """Return a prefix as it is sent. Raises TypeError or ValueError."""
    if not isinstance(prefix, str):
        raise TypeError(f"a prefix is a str, not {type(prefix).__qualname__}")
    if "*" in prefix and not prefix.endswith("/"):
        parent = prefix[: prefix.rfind("/", 0, prefix.index("*")) + 1]
        found = "all names that begin so" if parent else "all names"
        raise ValueError(
            f"a prefix is no pattern: instead of {prefix!r:.100} write {parent!r:.100} for {found}"
        )
    if prefix and not prefix.endswith("/"):
        raise ValueError(
            f"a prefix ends with a slash, as in {prefix + '/'!r:.100}: else it has other names, too"
        )
    if prefix:
        pack_name(prefix)  # which must not be too long
    return prefix


class NameScope(NamedTuple):
    """All names in a namespace that are texts and begin so; with "", all names.

    Attributes:
        namespace: None for names that are in none, and with an empty prefix for all of the store.
    """

    namespace: str | None
    prefix: str = ""


class NameListing:
    """A list of names that is read page by page.

    Args:
        prefix: a folder in the namespace of the client; or an area, which need not end at a slash.
        kind: as in `ObjectInfo`; None for all.
        waited_for: only the objects for which calls wait.
        held: only the objects that a client holds.
        timeout: for each page.
        from_any: whether any replica may answer, also without a leader. `age_s` says how old the list is.
        after: the last name of an earlier list, with which to go on.

    Attributes:
        age_s: how old the page was at most that was read last, about; None if the replica could not tell.
        number: the store gave out all larger numbers after the first page was read.
        last_number: the same for the page that was read last.
        after: the last name so far, if others may follow; else None.
    """

    def __init__(
        self,
        client: Client,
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
    ) -> None:
        if kind is not None and kind not in _TAGS:
            raise ValueError(f"kind is one of {', '.join(_TAGS)}, not {kind!r:.100}")
        self._client, self._timeout = client, timeout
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
        """Return the next objects, which may be none; None if the list is over.

        Raises:
            CallTimeout: no replica answered in time.
            UnsupportedVersion: the replicas are too old for it.
        """
        if self._is_exhausted:
            return None
        number, last, entries = await self._fetch_page()
        self.number, self.last_number = self.number or number, number
        self._is_exhausted, self.after = last is None, last
        if last is not None:
            self._operation = replace(self._operation, after=last)
        return [to_object_info(Entry(*entry), self._namespace) for entry in entries or ()]

    async def _fetch_page(self) -> Page:
        deadline = Deadline(self._timeout, asyncio.get_running_loop().time, "a list of names")
        while True:
            code, payload = await self._request(deadline)
            if code:
                reason = "the replicas run an older release" if code == Code.UNKNOWN_OPERATION else payload
                raise exception_for(code, f"the names cannot be listed: {reason}")
            if payload[2] is not None:
                page: Page = payload
                return page

    async def _request(self, deadline: Deadline) -> tuple[int, Any]:
        if not self._allow_stale:
            return await self._client.request(self._operation, deadline.left_s() or None)
        code, payload, self.age_s = await stale_read(self._client, self._operation, deadline)
        return code, payload


def to_object_info(entry: Entry, namespace: str | None) -> ObjectInfo:
    """Return an entry of a list as the clients of a namespace know it."""
    dead_letters = entry.dead_letters
    return ObjectInfo(
        strip_namespace(namespace, entry.name),
        KINDS.get(entry.kind, entry.kind),
        entry.size_bytes,
        tuple(ClientInfo(*holder) for holder in entry.holders),
        entry.waits,
        entry.revision,
        None if entry.value is None else unpack_value(entry.value),
        tuple(ClientInfo(*waiter) for waiter in entry.waiters),
        entry.length,
        None if dead_letters is None else _strip_own_namespace(namespace, dead_letters),
        None if entry.changed_ms_ago is None else entry.changed_ms_ago / 1000,
        None if entry.waits_for_ms is None else entry.waits_for_ms / 1000,
    )


def _strip_own_namespace(namespace: str | None, packed: bytes) -> Name:
    """Return a name that may belong to another namespace, and is whole then."""
    name: Any = unpack_value(packed)
    is_within = namespace is not None and type(name) is tuple and name[0] == namespace
    relative: Name = name[1] if is_within else name
    return relative


def strip_namespace(namespace: str | None, packed: bytes) -> Name:
    """Return a name as the clients of a namespace know it."""
    name: Any = unpack_value(packed)
    relative: Name = name if namespace is None else name[1]
    return relative
