"""Named clients of one replica, whose calls can be left waiting."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from raftcoord import Admin, aio
from raftcoord.console.viewer import Viewer
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import until
from tests.support.server_harness import serving


class Stage:
    """Owns the clients and their waiting calls."""

    def __init__(self, server: ReplicaServer, stack: AsyncExitStack) -> None:
        self.server, self._stack = server, stack

    async def client(self, name: str, **options: Any) -> aio.Client:
        """Return a connected client."""
        client = aio.Client(self.server.config.listen, name=name, set_as_default=False, **options)
        await (await self._stack.enter_async_context(client)).connect()
        return client

    async def viewer(self, **options: Any) -> Viewer:
        """Return an operator's view."""
        admin = Admin(self.server.config.listen, token=options.get("token"))
        return Viewer(await self.client("operator", **options), admin)

    async def block(self, call: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a call, and return once the replica has registered its wait."""
        before = self.server.status()["waiters"]
        task = asyncio.create_task(call)
        self._stack.push_async_callback(asyncio.gather, task, return_exceptions=True)
        self._stack.callback(task.cancel)
        await until(lambda: self.server.status()["waiters"] > before)
        return task


@asynccontextmanager
async def staged(directory: Path, **settings: Any) -> AsyncIterator[Stage]:
    """Run a replica with these settings."""
    async with serving(directory, **settings) as server, AsyncExitStack() as stack:
        yield Stage(server, stack)
