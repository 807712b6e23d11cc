# `make generate` writes this file from the `*handle.py` next to it. Edit those, and run it again.
"""The synchronous objects of this folder; `raftcoord.sync.handle` says what they have in common."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Literal
from zoneinfo import ZoneInfo

from raftcoord.client.ownership import on_behalf_of_this_thread
from raftcoord.client.timeouts import Timeout
from raftcoord.objects.schedule import handle
from raftcoord.objects.schedule.handle import ScheduleStatus
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.client import Client
from raftcoord.sync.handle import SyncHandle, given_or_current


@public("raftcoord")
class Schedule(SyncHandle):
    """A distributed cron job: puts one item into a queue per scheduled run, however many clients declare it.

    After `start`, the cluster runs the schedule until `stop`, even with no client connected. Otherwise it is
    active while at least one client calls `run`; if their definitions differ, the newest applies. A change to
    the timing takes effect from that moment, with no catch-up.

    `Schedule("report")`, with no other arguments, is enough for `status` and `stop`.

    Args:
        name: a str, int, bytes or a tuple of these; None generates a random name.
        into: the target queue, or its name.
        cron: a cron expression (minute, hour, day, month, weekday), such as "0 6 * * mon-fri". Also accepts
            aliases such as "@daily", "L" for the last day of the month, and "fri#2" for the second Friday.
        tz: the time zone for `cron`, such as "Europe/Zurich". A time skipped by daylight saving runs an hour
            later. A repeated time runs once, unless the expression matches every hour or has minutes such as
            `*/5`; then it runs both times.
        every: a fixed interval instead of `cron`, such as "5m". Intervals are aligned to the Unix epoch, so
            "1d" fires at midnight UTC.
        missed: which missed runs to enqueue afterwards: "last", "all" or "none".
        item: the value to enqueue. None enqueues `{"schedule": name, "due": time}`. With a custom item,
            `Claim.headers` has those two fields as strings, the time in ISO 8601 and UTC.
        priority: the priority of the items, 0 to 9.
        client: the client to use; None uses the current client.
    """

    _aio: handle.Schedule

    def __init__(
        self,
        name: Name | None = None,
        into: Any = None,
        *,
        cron: str | None = None,
        tz: str | ZoneInfo = "UTC",
        every: Timeout = None,
        missed: Literal["last", "all", "none"] = "last",
        item: Any = None,
        priority: int = 0,
        client: Client | None = None,
    ) -> None:
        client = given_or_current(client)
        aio = handle.Schedule(
            name,
            into,
            cron=cron,
            tz=tz,
            every=every,
            missed=missed,
            item=item,
            priority=priority,
            client=client.aio,
        )
        SyncHandle.__init__(self, client, aio)

    def next_due(self, after: datetime | None = None) -> datetime:
        """Return the time of the next run, in the schedule's time zone.

        It is computed locally, which makes it a convenient way to check a cron expression.

        Args:
            after: the time to search from; None means now. A naive datetime is in the schedule's time zone.
        """
        with on_behalf_of_this_thread():
            return self._aio.next_due(after)

    def start(self, timeout: Timeout = None) -> None:
        """Store the schedule in the cluster, which runs it until `stop`, even with no client connected.

        If the schedule is already started, this replaces its definition. No further item is enqueued while
        the previous item is still waiting. With `missed="all"`, items accumulate up to a backlog of 10,000.

        Raises:
            ValueError: the interval is shorter than one second.
            UnsupportedVersion: the cluster version is too old; run `raftcoord upgrade`.
        """
        self._client.run(self._aio.start(timeout))

    def stop(self, timeout: Timeout = None) -> bool:
        """Undo `start`, and return whether there was a schedule to remove. Active `run` calls continue."""
        return self._client.run(self._aio.stop(timeout))

    def status(self, timeout: Timeout = None) -> ScheduleStatus | None:
        """Return the schedule's state, or None if no schedule has this name."""
        return self._client.run(self._aio.status(timeout))

    def run(self) -> None:
        """Keep the schedule active, blocking until the client is closed. Call it in each worker.

        It keeps running if an item is rejected, for example because the store is over quota. If the schedule
        has also been started, the definition passed to `start` applies.

        Raises:
            UnsupportedVersion: the cluster version is too old; run `raftcoord upgrade`.
            WrongType: on cluster version 2, the variable with the schedule's name holds an unrelated value.
        """
        self._client.run(self._aio.run())
