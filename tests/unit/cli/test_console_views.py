"""The data behind the web UI's Queues and Variables views."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import dramatiq
import pytest
from server_harness import serving

from raftcoord import Admin, aio
from raftcoord.celery.chunks import REFERENCE_KEY
from raftcoord.celery.messages import encode_message
from raftcoord.console.api import QUEUE_ROWS_MAX, SEARCH_ROWS_MAX, Api
from raftcoord.console.queue_counts import COUNTED_ITEMS_MAX
from raftcoord.console.tasks import find_task
from raftcoord.console.viewer import ROWS_MAX, Viewer
from raftcoord.protocol.permissions import Permissions

MANY = COUNTED_ITEMS_MAX + 50


@asynccontextmanager
async def serving_api(
    directory: Path, namespace: str | None = None, viewer: type[Viewer] = Viewer
) -> AsyncIterator[tuple[aio.Client, Api]]:
    async with (
        serving(directory) as server,
        aio.Client(server.config.listen, namespace=namespace, set_as_default=False) as client,
    ):
        yield client, Api(viewer(client, Admin(server.config.listen)))


@pytest.mark.parametrize(("ready", "delayed"), [(0, 0), (3, 2), (MANY, 2), (3, MANY), (MANY, MANY)])
async def test_web_ui_counts_ready_delayed_and_in_flight_items(
    tmp_path: Path, ready: int, delayed: int
) -> None:
    async with serving_api(tmp_path) as (client, api):
        jobs = aio.Queue[int]("jobs", client=client)
        await jobs.put_many(range(ready + 1))
        await jobs.put_many(range(delayed), delay=3600)
        async with jobs.claim():
            [row] = (await api.read_handlers["queues"](""))["rows"]
    is_exact = min(ready, delayed) < MANY
    expected = (ready, delayed) if is_exact else (COUNTED_ITEMS_MAX, COUNTED_ITEMS_MAX)
    assert (row["ready"], row["delayed"], row["in_flight"], row["is_exact"]) == (*expected, 1, is_exact)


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
