"""Puts an item into a queue whenever something is due, for asyncio. The leader of the cluster does it."""

from __future__ import annotations

import asyncio
import time
from datetime import UTC, datetime, tzinfo
from typing import Any, ClassVar, Final, Literal, NamedTuple
from zoneinfo import ZoneInfo

import msgspec

from raftcoord.client.background import RETRYABLE_ERRORS, BackgroundRetry
from raftcoord.client.client import Client
from raftcoord.client.handle import Handle
from raftcoord.client.timeouts import Timeout, parse_duration_ms
from raftcoord.objects.queue.handle import Queue
from raftcoord.objects.queue.operations import PRIORITY_MAX, PutTimed, as_timed_options
from raftcoord.objects.queue.options_handle import check_count
from raftcoord.objects.schedule import compat_handle
from raftcoord.objects.schedule.operations import (
    EVERY,
    MISSED,
    TIMES_LENGTH_MAX,
    Definition,
    Keep,
    Look,
    Remove,
    Run,
    headers_of,
    item_of,
)
from raftcoord.objects.store.names_handle import strip_namespace
from raftcoord.protocol import cron as due_times
from raftcoord.protocol.errors import Code, Indeterminate, UnsupportedVersion
from raftcoord.protocol.permissions import path_of
from raftcoord.protocol.public import public
from raftcoord.protocol.values import NAME_BYTES_MAX, Name, pack_name, pack_value

_NO_PLAN: Final = (
    None,
    "UTC",
    None,
    "last",
    0,
)  # cron, tz, every, missed and priority, if only the name is given
_OBSTACLES: Final = {
    Code.OK: None,
    Code.STORE_FULL: "the store is full",
    Code.FULL: "its queue is full",
    Code.LIMIT: "there are too many queues to make another one",
    Code.DENIED: "the token of its maker does not permit it any more",
}


@public("raftcoord")
class ScheduleStatus(NamedTuple):
    """What a schedule does, and what has become of it.

    Attributes:
        into: the queue.
        times: when it is due, such as "every 5m" or "0 6 * * mon-fri Europe/Zurich".
        is_kept: whether it goes on by itself, after `start`.
        running: how many programs `run` it.
        last: the last due time that is done; None if there was none yet.
        next: when it is due; None if nobody keeps or runs it.
        missed: how many due times have got no item.
        obstacle: what prevents its items now, in words; None if nothing does.
    """

    into: Name
    times: str
    is_kept: bool
    running: int
    last: datetime | None
    next: datetime | None
    missed: int
    obstacle: str | None


class _Plan(NamedTuple):
    """What a program wants of a schedule, beyond its name."""

    times: due_times.Every | due_times.Cron
    zone: tzinfo
    queue: Queue[Any]
    definition: Definition


@public("raftcoord.aio")
class Schedule(Handle):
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

    KIND: ClassVar[str] = "schedule"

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
        if not isinstance(tz, str | ZoneInfo):
            raise TypeError(f"tz is a name such as 'Europe/Zurich', not {type(tz).__qualname__}")
        tz = str(tz)
        self._plan: _Plan | None = None
        self._arguments: dict[str, Any] = {}
        is_planned = into is not None or item is not None or (cron, tz, every, missed, priority) != _NO_PLAN
        if name is not None and not is_planned:
            super().__init__(name, client)
            return
        if (cron is None) == (every is None):
            raise TypeError('a schedule needs either cron="0 6 * * *" or every="5m"')
        if cron is None and tz != "UTC":
            raise TypeError('only cron= has a time zone: for each night at two, write cron="0 2 * * *"')
        if missed not in MISSED:
            raise ValueError(f"missed is 'last', 'all' or 'none', not {missed!r:.50}")
        if into is None:
            raise TypeError("a schedule needs the queue for its items: into=Queue(…)")
        if cron is None:
            text = f"{EVERY}{parse_duration_ms(every, what='every')}"
        else:
            due_times.Cron(cron, tz)  # its error quotes what was typed
            text = f"cron {tz} {' '.join(cron.split())}"
        if len(text) > TIMES_LENGTH_MAX:
            raise ValueError(f"{cron!r:.80} is too long for a cron expression")
        times, zone = due_times.parse_schedule(text), due_times.load_zone(tz)
        super().__init__(name, client)
        queue = getattr(into, "_aio", into)  # that of threads has one for asyncio
        queue = queue if isinstance(queue, Queue) else Queue(into, client=self._client)
        self._arguments = {"cron": cron, "tz": tz, "every": every, "missed": missed, "item": item}
        self._arguments["priority"] = check_count(priority, PRIORITY_MAX, "priority")
        definition = Definition(
            queue._key,
            text,
            MISSED.index(missed),
            pack_value(self._name),
            pack_name(f"schedule {self._name!r:.400}"),
            self._pack_item(queue, item),
            as_timed_options(queue._declared_options.as_defaults),
            priority,
            (path_of(pack_name(self._name)) or "")[:NAME_BYTES_MAX],
        )
        self._plan = _Plan(times, zone, queue, definition)

    def _pack_item(self, queue: Queue[Any], item: Any) -> bytes | None:
        """Return the item as the queue takes it; None if the leader makes it. Raises TypeError."""
        if item is not None:
            return queue._pack(item)
        try:
            queue._pack({"schedule": self._name, "due": datetime.now(UTC)})
        except TypeError as error:
            raise TypeError(f"{self._what} needs item=…, because its queue takes no dict: {error}") from None
        return None

    def _options(self) -> dict[str, Any]:
        into = {} if self._plan is None else {"into": self._plan.queue.name}
        return {**super()._options(), **into, **self._arguments}

    def _require_plan(self, call: str) -> _Plan:
        """Return what the arguments say. Raises TypeError if there is only a name."""
        if self._plan is None:
            raise TypeError(
                f"{self._what} has only its name here, which is enough to see or to stop it: `{call}` also "
                "needs into=, and cron= or every="
            )
        return self._plan

    def next_due(self, after: datetime | None = None) -> datetime:
        """Return when the schedule is due next, in its time zone. It shows what an expression means.

        Args:
            after: None takes the present time. A time without a zone is in that of the schedule.
        """
        plan = self._require_plan("next_due")
        if after is not None and after.tzinfo is None:
            after = after.replace(tzinfo=plan.zone)
        after_s = time.time() if after is None else after.timestamp()
        due_ms = plan.times.next_ms(int(after_s * 1000))
        return datetime.fromtimestamp(due_ms / 1000, UTC).astimezone(plan.zone)

    async def start(self, timeout: Timeout = None) -> None:
        """Have the cluster keep the schedule: it goes on without any program, until `stop`.

        If it is kept already, it does from now on what this says. While nobody takes its item, it puts no
        second one, unless all missed times are to get theirs; then it stops at 10,000 items.

        Raises:
            ValueError: it is due more than once in a second.
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
        """
        definition = self._require_plan("start").definition
        if definition.is_too_frequent:
            raise ValueError(
                f"{self._what} is due too often: what is kept is due once in a second at most. Only a "
                "program can `run` it"
            )
        await self._call(Keep(self._key, definition), timeout)

    async def stop(self, timeout: Timeout = None) -> bool:
        """Do not keep the schedule any more; return whether there was one. Programs that `run` it go on."""
        return await self._call(Remove(self._key), timeout)

    async def status(self, timeout: Timeout = None) -> ScheduleStatus | None:
        """Return what the schedule has done, and will do; None if there is none of this name."""
        return decode_status(await self._call(Look(self._key), timeout), self._client.namespace)

    async def run(self) -> None:
        """Have the schedule go on until the client is closed. Call it in each worker.

        It goes on if an item is refused, for example because the store is full. If the cluster keeps the
        schedule, it does what `start` said.

        Raises:
            UnsupportedVersion: the cluster needs `raftcoord upgrade` first.
            WrongType: the cluster has version 2, and the variable of this name has another use.
        """
        times, _, queue, definition = self._require_plan("run")
        refusals = BackgroundRetry(self._what, self._client.rng)
        runner = compat_handle.LegacyRunner(self, times, queue, definition)
        while True:
            pause_s, is_legacy = 0.0, self._client._is_unsupported(Run)
            try:
                if is_legacy:
                    pause_s = await runner.put_due()
                    refusals.reset()
                else:
                    await self._call(Run(self._key, definition), None)
            except (*RETRYABLE_ERRORS, Indeterminate) as error:
                if self._client.closed:
                    return
                pause_s = refusals.next_delay_s(error)
            except UnsupportedVersion:  # the first call tells the client which version the cluster has
                if is_legacy or not self._client._is_unsupported(Run):
                    raise
            await asyncio.sleep(pause_s)


def decode_status(result: Any, namespace: str | None) -> ScheduleStatus | None:
    """Return what the answer to `Look` means."""
    if result is None:
        return None
    definition, is_kept, last_ms, next_ms, missed, runners, obstacle = result
    into, times, *_ = definition
    kind, _, rest = times.partition(" ")
    zone, _, expression = rest.partition(" ")
    return ScheduleStatus(
        strip_namespace(namespace, into),
        f"every {_format_period(int(rest))}" if kind == "every" else f"{expression} {zone}",
        bool(is_kept),
        runners,
        _to_datetime(last_ms) if last_ms and _is_due(times, last_ms) else None,
        _to_datetime(next_ms) if is_kept or runners else None,
        missed,
        _OBSTACLES.get(obstacle, f"code {obstacle}"),
    )


def _is_due(times: str, time_ms: int) -> bool:
    """Whether a schedule was due at this time, and not just begun."""
    try:
        return due_times.parse_schedule(times).next_ms(time_ms - 1) == time_ms
    except ValueError:  # this machine does not know the time zone
        return True


def _to_datetime(time_ms: int) -> datetime | None:
    return datetime.fromtimestamp(time_ms / 1000, UTC) if time_ms else None


def _format_period(period_ms: int) -> str:
    """Return a period as `every=` takes it, in its largest unit that is exact."""
    units = (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1))
    return next(f"{period_ms // unit_ms}{unit}" for unit, unit_ms in units if period_ms % unit_ms == 0)


async def put_now(name: Name, client: Client, timeout: Timeout = None) -> Name | None:
    """Put the item of a schedule as if it were due; return the name of its queue, or None without one."""
    state = await Schedule(name, client=client)._call(Look(client.key_of(name)), timeout)
    if state is None:
        return None
    definition = msgspec.convert(state[0], Definition)
    now_ms = round(time.time() * 1000)
    put = PutTimed(
        definition.into,
        [item_of(definition, now_ms)],
        definition.options,
        priority=definition.priority,
        headers=headers_of(definition, now_ms),
        wait=False,
    )
    queue = Queue[Any](strip_namespace(client.namespace, definition.into), client=client)
    await queue._call(put, timeout)
    return queue.name
