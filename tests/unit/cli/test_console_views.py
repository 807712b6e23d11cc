"""The data behind the web UI's Queues and Variables views."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import dramatiq
import pytest

from raftcoord import Admin, LockLost, aio
from raftcoord.celery.chunks import REFERENCE_KEY
from raftcoord.celery.messages import encode_message
from raftcoord.console.api import SEARCH_ROWS_MAX, Api
from raftcoord.console.api_queues import ITEMS_MAX
from raftcoord.console.overview import fetch_overview
from raftcoord.console.queue_scan import QUEUE_ROWS_MAX
from raftcoord.console.tasks import find_task
from raftcoord.console.viewer import ROWS_MAX, Viewer
from raftcoord.protocol.permissions import Permissions
from tests.support.autojump_loop import let_pass, until
from tests.support.server_harness import serving


@asynccontextmanager
async def serving_api(
    directory: Path, namespace: str | None = None, viewer: type[Viewer] = Viewer
) -> AsyncIterator[tuple[aio.Client, Api]]:
    async with (
        serving(directory) as server,
        aio.Client(server.config.listen, namespace=namespace, set_as_default=False) as client,
    ):
        yield client, Api(viewer(client, Admin(server.config.listen)))


@pytest.mark.parametrize(("ready", "delayed"), [(0, 0), (3, 2), (150, 150)])
async def test_web_ui_counts_ready_delayed_and_in_flight_items(
    tmp_path: Path, ready: int, delayed: int
) -> None:
    async with serving_api(tmp_path) as (client, api):
        jobs = aio.Queue[int]("jobs", client=client)
        await jobs.put_many(range(ready + 1))
        await jobs.put_many(range(delayed), delay=3600)
        async with jobs.claim():
            [row] = (await api.read_handlers["queues"](""))["rows"]
    assert (row["ready"], row["delayed"], row["in_flight"]) == (ready, delayed, 1)


async def test_web_ui_sorts_deepest_queue_first_and_filters_across_all_queues(tmp_path: Path) -> None:
    async with serving_api(tmp_path) as (client, api):
        await asyncio.gather(
            *(aio.Queue(f"q{number:04}", client=client).put(1) for number in range(ROWS_MAX))
        )
        await aio.Queue("z", client=client).put_many([1, 2])
        seen = await api.read_handlers["queues"]("")
        assert (seen["rows"][0]["name"], len(seen["rows"]), seen["count"]) == (
            "z",
            QUEUE_ROWS_MAX,
            ROWS_MAX + 1,
        )
        assert [row["name"] for row in (await api.read_handlers["queues"]("0999"))["rows"]] == ["q0999"]


async def test_web_ui_lists_a_shallow_stalled_queue_before_the_deepest(tmp_path: Path) -> None:
    async with serving_api(tmp_path) as (client, api):
        for number in range(QUEUE_ROWS_MAX):
            await aio.Queue(f"deep{number}", client=client).put_many(range(3))
        jobs = aio.Queue[str]("jobs", client=client)
        await jobs.put_many(["hangs", "waits"])
        await let_pass(30)
        async with jobs.claim():
            await let_pass(70)
            rows = (await api.read_handlers["queues"](""))["rows"]
    assert (rows[0]["name"], len(rows)) == ("jobs", QUEUE_ROWS_MAX)
    assert [row["name"] for row in rows if row["status"]["is_stalled"]] == ["jobs"]
    ages_s = [rows[0]["status"][name] for name in ("oldest_ready_s", "oldest_claim_s")]
    assert ages_s == pytest.approx([100, 70], abs=5)


@pytest.mark.parametrize("namespace", [None, "shop"])
async def test_web_ui_controls_jobs_and_reports_when_it_is_too_late(
    tmp_path: Path, namespace: str | None
) -> None:
    async with serving_api(tmp_path, namespace) as (client, api):
        read, write = api.read_handlers, api.write_handlers
        jobs = aio.Queue[int]("jobs", client=client)
        await jobs.put_many(range(ITEMS_MAX + 2))
        claims = [await jobs.claim() for _ in range(ITEMS_MAX + 1)]
        key = (await read["queues"](""))["rows"][0]["key"]

        async def twice(endpoint: str, *arguments: str) -> list[bool]:
            return [(await write[endpoint](key, *arguments))["is_changed"] for _ in range(2)]

        first = await read["claims"](key, "")
        second = await read["claims"](key, first["rest"])
        assert [row["value"] for row in first["rows"] + second["rows"]] == [
            str(each.value) for each in claims
        ]
        [last] = second["rows"]
        assert (last["worker"]["name"], last["deliveries"], second["rest"]) == (client.name, 1, None)
        assert last["process"]["pid"] == str(os.getpid())
        with pytest.raises(ValueError, match="not a duration"):
            await write["take_back"](key, last["fence"], "soon")
        assert await twice("take_back", last["fence"], "1h") == [True, False]
        with pytest.raises(LockLost):
            await claims.pop().ack()
        [delayed] = (await read["items"](key, "", "delayed"))["rows"]
        assert delayed["value"] == last["value"]
        assert await twice("cancel", delayed["id"]) == [True, False]
        [ready] = (await read["items"](key, ""))["rows"]
        assert await twice("reschedule", ready["id"], "1h") == [True, False]
        assert await twice("pause") == [True, False]
        [row] = (await read["object"](key))["rows"]
        assert (row["ready"], row["delayed"], row["status"]["is_paused"]) == (0, 1, True)
        assert await twice("resume") == [True, False]
        for claim in claims:
            await claim.ack()


async def test_standby_of_an_election_is_not_contention(tmp_path: Path) -> None:
    async with serving(tmp_path) as server, aio.Client(server.config.listen, set_as_default=False) as client:
        await aio.Variable("lock", client=client).set("guarded by the lock with its name")
        waits = []
        for kind, name in ((aio.Election, "election"), (aio.Lock, "lock")):
            await kind(name, client=client).acquire()
            waits.append(asyncio.create_task(kind(name, client=client).acquire()))
            await until(lambda: server.status()["waiters"] == len(waits))
            await let_pass(5)
        overview = await fetch_overview(Viewer(client, Admin(server.config.listen)))
        for wait in waits:
            wait.cancel()
        await asyncio.wait(waits)
    assert ([info.name for info in overview.objects], overview.elections) == (
        ["lock", "election"],
        {"election"},
    )
    assert overview.waits_text(overview.objects[1]) == "1 on standby"


class ReadMostly(Viewer):
    """A viewer whose token may write only to "jobs"."""

    async def rights(self) -> Permissions:
        return Permissions(reads=("*",), writes=("jobs",))


async def test_web_ui_actions_follow_token_permissions(tmp_path: Path) -> None:
    async with serving_api(tmp_path, viewer=ReadMostly) as (client, api):
        await aio.Queue("jobs", client=client, deliveries_max=1, dead_letter="failed").put(1)
        await aio.Variable("limit", client=client).set(1)
        [jobs] = (await api.read_handlers["queues"]("jobs"))["rows"]
        assert (jobs["may_write"], jobs["dead_letters"]["may_write"]) == (True, False)
        [limit] = (await api.read_handlers["variables"]("", ""))["rows"]
        [details] = (await api.read_handlers["object"](limit["key"]))["rows"]
        assert "lacks write permission" in details["why_not_editable"]


@pytest.mark.parametrize("namespace", [None, "shop"])
async def test_web_ui_browses_variables_one_prefix_level_at_a_time(
    tmp_path: Path, namespace: str | None
) -> None:
    async with serving_api(tmp_path, namespace) as (client, api):
        leaves = [f"c{number:02}" for number in range(SEARCH_ROWS_MAX)]
        names = [*(f"a/{number}" for number in range(ROWS_MAX)), "b/x/1", *leaves]
        await asyncio.gather(*(aio.Variable(name, client=client).set(1) for name in names))
        await aio.Variable("b/y", client=client).set({"on": True}, ttl=3600)
        browse = api.read_handlers["variables"]
        first = await browse("", "")
        second = await browse("", first["rest"])
        assert [row["name"] for row in first["rows"] + second["rows"]] == ["a/", "b/", *leaves]
        assert (len(first["rows"]), second["rest"]) == (SEARCH_ROWS_MAX, None)
        prefix, variable = (await browse("b/", ""))["rows"]
        assert (prefix["prefix"], variable["value"]) == ("b/x/", '{"on": true}')
        assert 0 < variable["ttl_s"] <= 3600


def test_web_ui_recognizes_celery_and_dramatiq_messages() -> None:
    headers = {"task": "shop.send", "id": "7", "argsrepr": "(1,)", "kwargsrepr": "{}"}
    celery_task = find_task(encode_message({"headers": headers, "properties": {}, "body": b"\x80"}))
    assert celery_task is not None
    assert celery_task[:3] == ("shop.send", "7", "(1,) {}")
    stub = {"headers": headers, REFERENCE_KEY: [{"task": "shop.large"}, "chunks/", 1, True], "body": ""}
    assert getattr(find_task(encode_message(stub)), "name", None) == "shop.large"
    message = dramatiq.Message[Any]("default", "resize", (1,), {"width": 2}, {})
    dramatiq_task = find_task(message.encode())
    assert dramatiq_task is not None
    assert dramatiq_task[:3] == ("resize", message.message_id, '[1] {"width": 2}')


@pytest.mark.parametrize(
    "item",
    [None, "ab", b"\xff", b"[]", ["{", 1], ["[" * 99_999, 1], [json.dumps({"headers": {"task": 1}}), 1]],
    ids=lambda item: repr(item)[:20],
)
def test_web_ui_does_not_mistake_plain_items_for_tasks(item: Any) -> None:
    assert find_task(item) is None
