"""How programs run a schedule in a cluster of version 2: each looks what is due, and one of them puts it.

This file can go once no cluster has that version.

Invariants:
  1. The time of the last item is in a variable. One transaction moves it and puts the item: so each due time
     has one item, however many programs run the schedule, and whatever crashes.
  2. That time only grows, unless it is ahead of the time of day: then a wrong clock has told it.
  3. Who puts an item has about the same time of day as the leader. So one wrong clock puts nothing early.
"""

from __future__ import annotations

import time
from typing import Any, Final

from raftcoord.client.handle import Handle
from raftcoord.client.logs import get_logger
from raftcoord.objects.queue.handle import Queue
from raftcoord.objects.queue.operations import Put, PutLabelled, TimedOptions
from raftcoord.objects.schedule.operations import (
    ALL,
    ITEMS_MAX,
    LATE_MS,
    NONE,
    Definition,
    headers_of,
    item_of,
)
from raftcoord.objects.store.operations import Commit, Is, TimeOfDay
from raftcoord.objects.variable.operations import Get, Set
from raftcoord.protocol.cron import Cron, Every
from raftcoord.protocol.errors import Code, UnsupportedVersion
from raftcoord.protocol.values import pack_value, unpack_value

logger = get_logger(__name__)

_POLL_INTERVAL_S: Final = 30.0  # clocks may be set meanwhile
_PAUSE_S: Final = 1.0  # while the queue is full
_CLOCK_SKEW_TOLERANCE_MS: Final = 60_000


class LegacyRunner:
    """Puts the items of one schedule."""

    def __init__(
        self, schedule: Handle, times: Every | Cron, queue: Queue[Any], definition: Definition
    ) -> None:
        self._schedule, self._client = schedule, schedule._client
        self._times = times
        self._queue = queue
        self._definition = definition
        self._items_max = 1  # grows while there are more, so that a long outage is made up for soon

    def __repr__(self) -> str:
        return f"<LegacyRunner of {self._schedule!r}>"

    async def put_due(self) -> float:
        """Put what is due; return how many seconds to wait before the next look."""
        now_ms = round(time.time() * 1000)
        code, payload = await self._client.request(Get(self._schedule._key, wait=False), None)
        if code and code != Code.UNSET:
            self._schedule._raise_for_code(code, payload)
        if code:
            return await self._advance(None, now_ms, [])  # the first program begins to count now
        last_ms, revision = unpack_value(payload[0]), payload[1]
        if type(last_ms) is not int:
            text = f"{self._schedule._what} uses a variable that has another value"
            self._schedule._raise_for_code(Code.WRONG_TYPE, text)
        if last_ms > now_ms + _CLOCK_SKEW_TOLERANCE_MS:
            logger.warning("schedule_begins_anew name=%r ahead_ms=%d", self._schedule.name, last_ms - now_ms)
            return await self._advance(revision, now_ms, [])
        due_ms = self._times.next_ms(last_ms)
        if due_ms > now_ms:
            return min((due_ms - now_ms) / 1000, _POLL_INTERVAL_S)
        if self._definition.missed == ALL:
            times_ms = [due_ms]
            items_max = self._items_max if self._definition.item is None else 1  # each has its own headers
            while len(times_ms) < items_max and (due_ms := self._times.next_ms(due_ms)) <= now_ms:
                times_ms.append(due_ms)
            return await self._advance(revision, times_ms[-1], times_ms)
        due_ms, *_ = self._times.newest_ms(due_ms, now_ms)
        is_put = self._definition.missed != NONE or due_ms > now_ms - LATE_MS
        return await self._advance(revision, due_ms, [due_ms] if is_put else [])

    async def _has_clock_skew(self) -> bool:
        """Whether the time of day here differs too much from that of the leader."""
        skew_ms = round(time.time() * 1000) - await self._schedule._call(TimeOfDay(), None)
        if abs(skew_ms) < _CLOCK_SKEW_TOLERANCE_MS:
            return False
        logger.warning("schedule_left_to_others name=%r clock_off_ms=%d", self._schedule.name, skew_ms)
        return True

    def _put_operation(self, times_ms: list[int]) -> Put:
        """Return what puts the items of these times. Raises UnsupportedVersion."""
        definition, options = self._definition, self._queue._declared_options.as_defaults
        if isinstance(options, TimedOptions):
            raise UnsupportedVersion(
                f"{self._queue._what}: unused_ttl needs version 3 of the cluster: run `raftcoord upgrade`"
            )
        values = [item_of(definition, due_ms) for due_ms in times_ms]
        headers = headers_of(definition, times_ms[0])
        return PutLabelled(
            definition.into, values, options, priority=definition.priority, headers=headers, wait=False
        )

    async def _advance(self, revision: int | None, last_ms: int, times_ms: list[int]) -> float:
        """Set the time of the last item, and put those that are due, unless another program was faster."""
        if await self._has_clock_skew():
            return _POLL_INTERVAL_S
        key = self._schedule._key
        changes: list[Any] = [Set(key, pack_value(last_ms))]
        if times_ms:
            changes.append(self._put_operation(times_ms))
        code, payload = await self._client.request(Commit([Is(key, revision)], changes), None)
        if len(times_ms) > 1 and code in (Code.FULL, Code.TOO_LARGE):  # one alone may fit
            self._items_max = 1
            return 0.0
        if code == Code.FULL:
            return _PAUSE_S
        if code and code != Code.CONFLICT:
            self._schedule._raise_for_code(code, payload[1] if type(payload) is list else payload)
        self._items_max = min(2 * self._items_max, ITEMS_MAX)
        return 0.0
