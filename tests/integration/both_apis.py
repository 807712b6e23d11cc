"""Helpers that run one test against both the synchronous and the asyncio API."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.local.local_cluster import LocalCluster

Api: TypeAlias = Any  # `raftcoord` or `raftcoord.aio`, which export the same names
both_apis = pytest.mark.parametrize("api", [raftcoord, aio], ids=["threads", "asyncio"])


async def done(answer: Any) -> Any:
    """Return the result of a call, awaiting it if necessary."""
    return await answer if inspect.isawaitable(answer) else answer


def play(cluster: LocalCluster, api: Api, scenario: Callable[[Any], Awaitable[None]]) -> None:
    """Run a scenario with a new client of the given API."""

    async def run() -> None:
        client = api.Client(cluster.address, set_as_default=False)
        try:
            await scenario(client)
        finally:
            await done(client.close())

    asyncio.run(asyncio.wait_for(run(), 30))
