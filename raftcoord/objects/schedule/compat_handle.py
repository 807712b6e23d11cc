"""Client-side scheduling for cluster version 2: every runner polls, and one of them enqueues each run.

This module can be deleted once no cluster has that version.

Invariants:
  1. A variable holds the time of the last run. One transaction advances it and enqueues the item, so each run
     has one item regardless of crashes and the number of runners.
  2. That time only increases, unless it is ahead of the wall clock: then a faulty clock wrote it.
  3. A runner enqueues only if its wall clock roughly agrees with the leader's, so one faulty clock cannot
     trigger a run early.
"""

from __future__ import annotations

import time
from typing import Any, Final

from raftcoord.client.handle import Handle
from raftcoord.client.logs import get_logger
from raftcoord.objects.queue.client.handle import Queue
from raftcoord.objects.queue.operations import Put, PutLabelled
from raftcoord.objects.queue.options import OptionMap, TimedOptions, as_map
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

_POLL_INTERVAL_S: Final = 30.0  # the wall clock may be adjusted during a longer sleep
_PAUSE_S: Final = 1.0  # retry interval while the queue is full
_CLOCK_SKEW_TOLERANCE_MS: Final = 60_000


class LegacyRunner:
    """Enqueues the items of one schedule from the client."""

    def __init__(
        self, schedule: Handle, times: Every | Cron, queue: Queue[Any], definition: Definition
    ) -> None:
        self._schedule, self._client = schedule, schedule._client
        self._times = times
        self._queue = queue
        self._definition = definition
        self._items_max = 1  # batch size; doubles on success to catch up quickly after an outage

    def __repr__(self) -> str:
        return f"<LegacyRunner of {self._schedule!r}>"

    async def put_due(self) -> float:
        """Enqueue the runs that are due, and return the seconds to sleep before the next poll."""
        now_ms = round(time.time() * 1000)
        code, payload = await self._client.request(Get(self._schedule._key, wait=False), None)
        if code and code != Code.UNSET:
            self._schedule._raise_for_code(code, payload)
        if code:
            return await self._advance(None, now_ms, [])  # the first runner starts the schedule now
        last_ms, revision = unpack_value(payload[0]), payload[1]
        if type(last_ms) is not int:
            text = (
                f"{self._schedule._what} needs the variable of the same name, which holds an unrelated value"
            )
            self._schedule._raise_for_code(Code.WRONG_TYPE, text)
        if last_ms > now_ms + _CLOCK_SKEW_TOLERANCE_MS:
            logger.warning("schedule_begins_anew name=%r ahead_ms=%d", self._schedule.name, last_ms - now_ms)
            return await self._advance(revision, now_ms, [])
        due_ms = self._times.next_ms(last_ms)
        if due_ms > now_ms:
            return min((due_ms - now_ms) / 1000, _POLL_INTERVAL_S)
        if self._definition.missed == ALL:
            times_ms = [due_ms]
            # A custom item needs its own headers for each run.
            items_max = self._items_max if self._definition.item is None else 1
            while len(times_ms) < items_max and (due_ms := self._times.next_ms(due_ms)) <= now_ms:
                times_ms.append(due_ms)
            return await self._advance(revision, times_ms[-1], times_ms)
        due_ms, *_ = self._times.newest_ms(due_ms, now_ms)
        is_put = self._definition.missed != NONE or due_ms > now_ms - LATE_MS
        return await self._advance(revision, due_ms, [due_ms] if is_put else [])

    async def _has_clock_skew(self) -> bool:
        """Whether the local wall clock is too far from the leader's."""
        skew_ms = round(time.time() * 1000) - await self._schedule._call(TimeOfDay(), None)
        if abs(skew_ms) < _CLOCK_SKEW_TOLERANCE_MS:
            return False
        logger.warning("schedule_left_to_others name=%r clock_off_ms=%d", self._schedule.name, skew_ms)
        return True

    def _put_operation(self, times_ms: list[int]) -> Put:
        """Build the put for the runs at `times_ms`. Raises UnsupportedVersion."""
        definition, options = self._definition, self._queue._declared_options.as_defaults
        if isinstance(options, TimedOptions | OptionMap):
            raise UnsupportedVersion(
                f"{self._queue._what}: its options require cluster version {as_map(options).since}; "
                "run `raftcoord upgrade`"
            )
        values = [item_of(definition, due_ms) for due_ms in times_ms]
        headers = headers_of(definition, times_ms[0])
        return PutLabelled(
            definition.into, values, options, priority=definition.priority, headers=headers, wait=False
        )

    async def _advance(self, revision: int | None, last_ms: int, times_ms: list[int]) -> float:
        """Atomically store `last_ms` and enqueue the runs, unless another runner got there first.

        Returns the seconds to sleep before the next poll.
        """
        if await self._has_clock_skew():
            return _POLL_INTERVAL_S
        key = self._schedule._key
        changes: list[Any] = [Set(key, pack_value(last_ms))]
        if times_ms:
            changes.append(self._put_operation(times_ms))
        code, payload = await self._client.request(Commit([Is(key, revision)], changes), None)
        if len(times_ms) > 1 and code in (Code.FULL, Code.TOO_LARGE):  # a single item may still fit
            self._items_max = 1
            return 0.0
        if code == Code.FULL:
            return _PAUSE_S
        if code and code != Code.CONFLICT:
            self._schedule._raise_for_code(code, payload[1] if type(payload) is list else payload)
        self._items_max = min(2 * self._items_max, ITEMS_MAX)
        return 0.0
