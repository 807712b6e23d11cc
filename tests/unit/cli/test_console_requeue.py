"""Requeueing dead letters from the web UI."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from server_harness import serving

from raftcoord import UnsupportedVersion, aio
from raftcoord.console.api import requeue


async def contents(client: aio.Client, name: str) -> list[tuple[Any, int, dict[str, str]]]:
    queue = aio.Queue[Any](name, client=client)
    return [(item.value, item.priority, item.headers) async for item in queue.items()]


async def test_requeued_items_keep_their_priority_and_headers(tmp_path: Path) -> None:
    async with serving(tmp_path) as server, aio.Client(server.config.listen, set_as_default=False) as client:
        failed = aio.Queue[str]("failed", client=client)
        await failed.put("same")
        await failed.put("same", priority=3)
        await failed.put("urgent", priority=9, headers={"trace": "a"})
        before = await contents(client, "failed")
        assert await requeue(client, "failed", "jobs") == 3
        assert await contents(client, "jobs") == before
        assert await contents(client, "failed") == []


async def test_an_item_that_overtakes_the_head_keeps_its_own_priority(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path) as server, aio.Client(server.config.listen, set_as_default=False) as client:
        failed, fetch_page = aio.Queue[str]("failed", client=client), aio.Queue._page
        await failed.put_many(["first", "second"], priority=1)

        async def fetch_then_put(*arguments: Any) -> Any:
            monkeypatch.setattr(aio.Queue, "_page", fetch_page)
            page = await fetch_page(*arguments)
            await failed.put("urgent", priority=9)
            return page

        monkeypatch.setattr(aio.Queue, "_page", fetch_then_put)
        assert await requeue(client, "failed", "jobs") == 1
        assert await contents(client, "jobs") == [("urgent", 9, {})]
        assert await contents(client, "failed") == [("first", 1, {}), ("second", 1, {})]


async def test_a_cluster_that_cannot_list_items_still_requeues_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path) as server, aio.Client(server.config.listen, set_as_default=False) as client:

        async def unsupported(*_: Any) -> None:
            raise UnsupportedVersion("cluster version 2")

        await aio.Queue[str]("failed", client=client).put("job", priority=5)
        with monkeypatch.context() as patched:
            patched.setattr(aio.Queue, "_page", unsupported)
            assert await requeue(client, "failed", "jobs") == 1
        assert await contents(client, "jobs") == [("job", 0, {})]
