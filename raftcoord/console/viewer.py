"""The reads behind `raftcoord top` and `raftcoord ui`: the status, rows of objects, one object.

Any replica answers them, also while there is no leader, and the answers say how old they are. The grants of
the caller's token decide what is shown.

Invariants:
  1. Each read ends in time, with what was found until then. It says whether that is all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec

from raftcoord import Admin, ObjectInfo, ScheduleStatus, aio
from raftcoord.admin.summary import summarize_all
from raftcoord.client.deadline import Deadline
from raftcoord.client.stale_reads import request_any_replica, stale_read
from raftcoord.console.commands import DEFAULT_FORMATTER, CommandFormatter
from raftcoord.console.schedules import ScheduleView
from raftcoord.objects.queue.listed_handle import LISTING_UNSUPPORTED, ItemPage, decode_page
from raftcoord.objects.queue.operations import PAGE_ITEMS_MAX, Items
from raftcoord.objects.queue.operations import Place as ItemPlace
from raftcoord.objects.schedule.handle import decode_status
from raftcoord.objects.schedule.operations import Look
from raftcoord.objects.store.names_handle import NameListing, NameScope, strip_namespace, to_object_info
from raftcoord.objects.store.operations import PAGE_NAMES_MAX, Entry, Find
from raftcoord.protocol.errors import CallTimeout, Code, Indeterminate, NotConnected, exception_for
from raftcoord.protocol.permissions import WILDCARD, Permissions
from raftcoord.protocol.values import Name, unpack_value

READ_TIMEOUT_S: Final = 3.0  # for one read
_FIRST_READ_TIMEOUT_S: Final = (
    6.0  # for the first one: a replica that is silent, and perhaps busy, is left after 4 s
)
_RIGHTS_TTL_S: Final = 5.0  # how long to go by the same ones; the replicas judge each read in any case
_LEADER_TIMEOUT_S: Final = 1.0  # how long to wait for the leader, where any replica would do
ROWS_MAX: Final = 1000
SCHEDULES_MAX: Final = 100  # each is a read of its own
IN_USE_KINDS: Final = (
    "lock",
    "semaphore",
    "queue",
    "topic",
    "latch",
    "barrier",
    "limit",
)  # others wait for these


class Cursor(NamedTuple):
    """Where a list goes on: in which of the areas that the token permits, and after which name there."""

    area: int = 0
    after: bytes | None = None


class Listing(NamedTuple):
    """Objects, in the order of their names.

    Attributes:
        age_s: how old they were at most, about; None if a replica could not tell.
        rest: where others may follow; None if this is all.
    """

    objects: list[ObjectInfo]
    age_s: float | None
    next_cursor: Cursor | None


class Viewer:
    """Looks at one cluster for one caller; `commands` writes what he can type to change it."""

    def __init__(
        self, client: aio.Client, admin: Admin, commands: CommandFormatter = DEFAULT_FORMATTER
    ) -> None:
        self.client, self.admin, self.commands = client, admin, commands
        self._cached_rights: tuple[float, Permissions] | None = None  # when they were asked for

    async def status(self) -> dict[str, Any]:
        """Return what `raftcoord status --json` prints."""
        return summarize_all(await asyncio.to_thread(self.admin.statuses))

    async def rights(self) -> Permissions:
        """Return what the token permits, or did a moment ago. Raises CallTimeout or a refusal."""
        now = asyncio.get_running_loop().time()
        if self._cached_rights is not None and now - self._cached_rights[0] < _RIGHTS_TTL_S:
            return self._cached_rights[1]
        deadline = Deadline(_FIRST_READ_TIMEOUT_S, asyncio.get_running_loop().time, "the rights of the token")
        code, payload = await request_any_replica(self.client, deadline, "rights")
        if code:
            raise exception_for(code, f"what the token permits is not known: {payload}")
        self._cached_rights = now, msgspec.convert(payload, Permissions)
        return self._cached_rights[1]

    async def objects(
        self,
        prefix: str = "",
        *,
        kind: str | None = None,
        waited_for: bool = False,
        held: bool = False,
        cursor: Cursor | None = None,
        rows_max: int = ROWS_MAX,
    ) -> Listing:
        """Return the objects whose names begin so, as far as the token permits.

        Args:
            waited_for: only those for which calls wait.
            held: only those that a client holds.
            place: the `rest` of an earlier list.

        Raises:
            CallTimeout: no replica has answered at all.
        """
        scope = permitted_scope(await self.rights(), self.client.namespace, prefix)
        found: list[ObjectInfo] = []
        ages: list[float | None] = []
        area, after = cursor or Cursor()
        if cursor is None and scope.names:
            found, age_s = await self._find([self.client.key_of(name) for name in scope.names])
            found = [
                info
                for info in found
                if kind in (None, info.kind)
                and (info.waiting or not waited_for)
                and (info.holders or not held)
            ]
            ages.append(age_s)
        deadline = asyncio.get_running_loop().time() + READ_TIMEOUT_S
        while area < len(scope.areas):
            remaining_s = deadline - asyncio.get_running_loop().time()
            if len(found) >= rows_max or (remaining_s <= 0 and ages):
                return Listing(found, _max_age_s(ages), Cursor(area, after))
            names = NameListing(
                self.client,
                scope.areas[area],
                kind=kind,
                waited_for=waited_for,
                held=held,
                timeout=READ_TIMEOUT_S,
                after=after,
                page_names_max=min(rows_max - len(found), PAGE_NAMES_MAX),
                allow_stale=True,
            )
            found += await names.next_page() or []
            ages.append(names.age_s)
            after = names.after
            area += after is None
        return Listing(found, _max_age_s(ages), None)

    async def in_use(self) -> list[Listing]:
        """Return the objects that programs hold, wait for, or pass data through, a list for each kind.

        Variables and events are left out: there may be very many, and few are held. So are rate limits for
        which nobody waits.
        """
        return list(await asyncio.gather(*map(self._in_use, IN_USE_KINDS)))

    async def _in_use(self, kind: str) -> Listing:
        """Return the first objects of a kind, and wherever they are those for which calls wait."""
        first = await self.objects(kind=kind, waited_for=kind == "limit")
        if first.next_cursor is None or kind == "limit":
            return first
        waited_for = await self.objects(kind=kind, waited_for=True)
        known = {info.name for info in waited_for.objects}
        others = [info for info in first.objects if info.name not in known]
        return Listing(
            waited_for.objects + others, _max_age_s([first.age_s, waited_for.age_s]), first.next_cursor
        )

    async def get_by_names(self, names: Iterable[Name]) -> list[ObjectInfo]:
        """Return what has one of these names, as far as the token permits each of them."""
        keys = [self.client.key_of(name) for name in names]
        rights = await self.rights()
        permitted = [key for key in keys if rights.missing_permission(Find([key])) is None]
        return (await self._find(permitted[:PAGE_NAMES_MAX]))[0] if permitted else []

    async def items(
        self, queue: bytes, after: ItemPlace | None = None, items_max: int = PAGE_ITEMS_MAX
    ) -> tuple[ItemPage[Any], float | None]:
        """Return items that wait in the queue with this key, and how old that is at most; see `Queue.items`.

        Args:
            after: the `place` of the page before.
        """
        operation = Items(queue, items_max, after)
        code, payload, age_s = await stale_read(
            self.client, operation, self._deadline("the items of a queue")
        )
        if code:
            is_old = code in (Code.UPGRADE_NEEDED, Code.UNKNOWN_OPERATION)
            raise exception_for(code, f"the items {LISTING_UNSUPPORTED if is_old else payload}")
        return decode_page(payload, unpack_value), age_s

    async def schedules(self) -> tuple[list[ScheduleView], bool]:
        """Return schedules, and whether these are all. What is prevented, or due soon, comes first."""
        listing = await self.objects(kind="schedule", rows_max=SCHEDULES_MAX)
        names = [info.name for info in listing.objects]
        statuses = await asyncio.gather(*(self.schedule(self.client.key_of(name)) for name in names))
        views = (
            ScheduleView(name, item) for name, item in zip(names, statuses, strict=True) if item is not None
        )
        return sorted(views, key=lambda item: item.rank), listing.next_cursor is None

    async def schedule(self, key: bytes) -> ScheduleStatus | None:
        """Return what the schedule with this key does; None if there is none."""
        code, payload, _ = await stale_read(self.client, Look(key), self._deadline("a schedule"))
        if code:
            raise exception_for(code, f"the schedule cannot be shown: {payload}")
        return decode_status(payload, self.client.namespace)

    async def subscribers(self) -> list[tuple[int, Any, str]]:
        """Return how many messages each subscriber lacks, of which topic, and who it is; the worst first."""
        responses = await asyncio.to_thread(self.admin.ask_each, "subscribers", skips_silent=True)
        found = [
            (lag, strip_namespace(self.client.namespace, topic), str(subscriber))
            for subscribers in responses.values()
            for lag, topic, subscriber in subscribers
            if self._is_in_namespace(topic)
        ]
        return sorted(found, key=lambda row: -row[0])

    def _is_in_namespace(self, key: bytes) -> bool:
        """Whether a name is in the namespace of the client."""
        namespace, name = self.client.namespace, unpack_value(key)
        return namespace is None or (type(name) is tuple and len(name) == 2 and name[0] == namespace)

    async def get_by_key(self, key: bytes) -> Listing:
        """Return the objects of all kinds with this name, with their values.

        They are those of the leader, if it answers soon: somebody may have changed them a moment ago.
        """
        try:
            code, payload = await self.client.request(Find([key]), _LEADER_TIMEOUT_S)
        except (CallTimeout, NotConnected, Indeterminate):
            return Listing(*await self._find([key]), None)
        return Listing(self._parse_entries(code, payload), 0.0, None)

    async def _find(self, keys: list[bytes]) -> tuple[list[ObjectInfo], float | None]:
        deadline = self._deadline("an object")
        code, payload, age_s = await stale_read(self.client, Find(keys), deadline)
        return self._parse_entries(code, payload), age_s

    def _parse_entries(self, code: int, payload: Any) -> list[ObjectInfo]:
        if code:
            raise exception_for(code, f"the object cannot be shown: {payload}")
        return [to_object_info(Entry(*entry), self.client.namespace) for entry in payload]

    def _deadline(self, what: str) -> Deadline:
        return Deadline(READ_TIMEOUT_S, asyncio.get_running_loop().time, what)


def _max_age_s(ages: list[float | None]) -> float | None:
    known = [age_s for age_s in ages if age_s is not None]
    return max(known, default=0.0) if len(known) == len(ages) else None


class Scope(NamedTuple):
    """What to ask for.

    Attributes:
        areas: to list.
        names: single names, which a grant has whole.
    """

    areas: list[NameScope]
    names: list[str]


def permitted_scope(rights: Permissions, namespace: str | None, prefix: str = "") -> Scope:
    """Return where to find all names that begin so, and that these rights cover.

    Args:
        namespace: that of the client. Without one, names in namespaces are found by their paths, too.
    """
    own = "" if namespace is None else f"{namespace}/"
    grants = sorted({*rights.reads, *rights.writes})
    wanted = own + prefix
    if WILDCARD in grants or any(_covers(grant, wanted) for grant in grants):
        return Scope(_areas(namespace, prefix), [])
    prefix_grants = [grant for grant in grants if grant.endswith("/") and grant.startswith(wanted)]
    widest = [
        grant
        for grant in prefix_grants
        if not any(_covers(other, grant) for other in prefix_grants if other != grant)
    ]
    areas = [area for grant in widest for area in _areas(namespace, grant[len(own) :])]
    names = [
        grant[len(own) :]
        for grant in grants
        if not grant.endswith("/")
        and grant.startswith(wanted)
        and not any(_covers(prefix_grant, grant) for prefix_grant in prefix_grants)
    ]
    return Scope(areas, names)


def _covers(grant: str, path: str) -> bool:
    return grant.endswith("/") and path.startswith(grant)


def _areas(namespace: str | None, prefix: str) -> list[NameScope]:
    if namespace is not None:
        return [NameScope(namespace, prefix)]
    return [NameScope(None, prefix), *_namespace_areas(prefix)]


def _namespace_areas(path: str) -> Iterator[NameScope]:
    """Yield the areas of names in namespaces whose paths begin so: "jobs/a" may be "a…" in "jobs"."""
    for position, char in enumerate(path):
        if char == "/" and position:
            yield NameScope(path[:position], path[position + 1 :])
