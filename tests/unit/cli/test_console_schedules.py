"""How schedules and rate limits appear in lookups by name, `top`, the web UI and metrics."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Admin, ScheduleStatus, aio
from raftcoord.console.api import Api
from raftcoord.console.commands import DEFAULT_FORMATTER
from raftcoord.console.overview import fetch_overview
from raftcoord.console.schedules import ScheduleView, find_schedule_problems, removal_command
from raftcoord.console.viewer import SCHEDULES_MAX, Viewer
from tests.support.autojump_loop import until
from tests.support.server_harness import serving


@contextlib.asynccontextmanager
async def connected(directory: Path) -> AsyncIterator[tuple[Any, aio.Client]]:
    async with serving(directory) as server, aio.Client(server.config.listen, set_as_default=False) as client:
        yield server, client


async def test_schedule_can_be_inspected_and_stopped_by_name_alone(tmp_path: Path) -> None:
    async with connected(tmp_path) as (server, client):
        await aio.Schedule("report", "jobs", every="90m", client=client).start()
        by_name = aio.Schedule("report", client=client)
        await planned(server)
        status = await by_name.status()
        assert status is not None
        assert (status.into, status.times, status.is_kept, status.last) == ("jobs", "every 90m", True, None)
        assert await by_name.stop()
        assert await by_name.status() is None
        assert not await by_name.stop()


async def planned(server: Any) -> None:
    """Wait until the leader has planned every schedule."""
    await until(lambda: all(one.next_ms for one in server._machine.schedules.table.values()))


async def test_console_sorts_blocked_and_soonest_schedules_first(tmp_path: Path) -> None:
    async with connected(tmp_path) as (server, client):
        await aio.Queue("full", client=client, maxsize=1).put(1)
        into = aio.Queue("full", client=client, maxsize=1)
        await aio.Schedule("prevented", into, every="1s", client=client).start()
        await aio.Schedule("weekly", "jobs", every="7d", client=client).start()
        await aio.Schedule("a day", "jobs", every="1d", client=client).start()
        await asyncio.sleep(3)
        viewer = Viewer(client, Admin(server.config.listen))
        seen = await fetch_overview(viewer)
        assert [one.name for one in seen.schedules] == ["prevented", "a day", "weekly"]
        assert seen.schedules[0].notes == "blocked: its queue is full"
        assert seen.as_json()["schedules"][0]["obstacle"] == "its queue is full"
        api = Api(viewer)
        assert not seen.problems
        table = (await api.read_handlers["overview"]())["schedules"]
        assert (table["count"], [row["is_prevented"] for row in table["rows"]]) == (3, [True, False, False])
        [opened] = (await api.read_handlers["object"](table["rows"][0]["key"]))["rows"]
        assert opened["schedule"]["removing"] == "raftcoord schedule rm prevented"
        assert opened["schedule"]["into"]["name"] == "full"


def test_health_check_reports_blocked_overdue_schedules() -> None:
    def seen(name: str, minutes: int, obstacle: str | None = "its queue is full") -> ScheduleView:
        due = datetime.now(UTC) - timedelta(minutes=minutes)
        return ScheduleView(name, ScheduleStatus("jobs", "every 1s", True, 0, None, due, 0, obstacle))

    assert find_schedule_problems([seen("a", 0), seen("b", 5, None)], DEFAULT_FORMATTER) == []
    [problem] = find_schedule_problems([seen("a", 0), seen("b", 5), seen("c", 5)], DEFAULT_FORMATTER)
    assert problem.text == "The schedule b is blocked: its queue is full. 1 more is overdue"
    assert problem.command == "raftcoord schedule ls"


async def test_console_limits_number_of_listed_schedules(tmp_path: Path) -> None:
    async with connected(tmp_path) as (server, client):
        many = SCHEDULES_MAX + 20
        made = (aio.Schedule(number, "jobs", every="1d", client=client) for number in range(many))
        await asyncio.gather(*(schedule.start() for schedule in made))
        seen = await fetch_overview(Viewer(client, Admin(server.config.listen)))
        assert (len(seen.schedules), seen.schedule_count) == (SCHEDULES_MAX, many)


async def test_schedule_runner_is_listed_as_holder_not_waiter(tmp_path: Path) -> None:
    async with connected(tmp_path) as (server, client):
        running = asyncio.ensure_future(aio.Schedule("s", "jobs", every="1d", client=client).run())
        await until(lambda: len(server._machine.schedules.table) == 1)
        [info] = [info async for info in client.names(kind="schedule")]
        assert (len(info.holders), info.waiting) == (1, 0)
        running.cancel()


async def test_web_ui_shows_rate_limit_waiters(tmp_path: Path) -> None:
    async with connected(tmp_path) as (server, client):
        for name in ("api", "idle"):
            await aio.RateLimit(name, 1, "1h", client=client).acquire()
        waiting = asyncio.ensure_future(aio.RateLimit("api", 1, "1h", client=client).acquire())
        await until(lambda: server._machine.counts()["waiters"] == 1)
        held = (await Api(Viewer(client, Admin(server.config.listen))).read_handlers["overview"]())["held"]
        [row] = held["rows"]
        assert (row["name"], row["kind"], row["waiting"], len(row["waiters"])) == ("api", "limit", 1, 1)
        waiting.cancel()


@pytest.mark.parametrize(
    ("name", "namespace", "command"),
    [
        ("report", None, "raftcoord schedule rm report"),
        ("it's $(id)", None, "raftcoord schedule rm 'it'\"'\"'s $(id)'"),
        ("--yes", None, "raftcoord schedule rm -- --yes"),
        ("report", "shop", "raftcoord --namespace shop schedule rm report"),
        (("shop", "report"), None, "raftcoord --namespace shop schedule rm report"),
        (("shop", 5), None, ""),
        (5, None, ""),
    ],
)
def test_console_builds_removal_command_for_schedule(name: Any, namespace: str | None, command: str) -> None:
    assert removal_command(name, namespace, DEFAULT_FORMATTER) == command
