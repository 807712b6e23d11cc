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
    """Puts an item into a queue at each due time, once for all programs that name the schedule.

    After `start`, the cluster does so by itself, until `stop`. Otherwise it does while programs `run` the
    schedule; if they differ, as the newest of them says. If the time is changed, it counts from then on.

    `Schedule("report")`, without other arguments, is enough for `status` and `stop`.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        into: the queue, or its name.
        cron: when it is due, such as "0 6 * * mon-fri": minute, hour, day, month, weekday. Also "@daily" and
            its like, "L" for the last day of the month, and "fri#2" for its second Friday.
        tz: the time zone of `cron`, such as "Europe/Zurich". A time that its clocks skip in spring comes an
            hour later. One that they repeat in autumn is due once; with each hour, or with minutes such as
            `*/5`, it is due in both.
        every: instead of `cron`: how often, such as "5m", counted from 1970 in UTC: "1d" is due at midnight.
        missed: which of the times that passed without an item get one later: the "last" one, "all" or "none".
        item: what to put. None puts `{"schedule": name, "due": time}`. Otherwise `Claim.headers` has
            these two as texts, the time in ISO 8601 and UTC.
        priority: of the items, 0 to 9.
        client: the client to use; None takes the current one.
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
        """Return when the schedule is due next, in its time zone. It shows what an expression means.

        Args:
            after: None takes the present time. A time without a zone is in that of the schedule.
        """
        with on_behalf_of_this_thread():
            return self._aio.next_due(after)

    def start(self, timeout: Timeout = None) -> None:
        """Have the cluster keep the schedule: it goes on without any program, until `stop`.

        If it is kept already, it does from now on what this says. While nobody takes its item, it puts no
        second one, unless all missed times are to get theirs; then it stops at 10,000 items.

        Raises:
            ValueError: it is due more than once in a second.
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
        """
        self._client.run(self._aio.start(timeout))

    def stop(self, timeout: Timeout = None) -> bool:
        """Do not keep the schedule any more; return whether there was one. Programs that `run` it go on."""
        return self._client.run(self._aio.stop(timeout))

    def status(self, timeout: Timeout = None) -> ScheduleStatus | None:
        """Return what the schedule has done, and will do; None if there is none of this name."""
        return self._client.run(self._aio.status(timeout))

    def run(self) -> None:
        """Have the schedule go on until the client is closed. Call it in each worker.

        It goes on if an item is refused, for example because the store is full. If the cluster keeps the
        schedule, it does what `start` said.

        Raises:
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
            WrongType: the cluster has version 2, and the variable of this name has another use.
        """
        self._client.run(self._aio.run())
