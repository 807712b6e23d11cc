"""Starts a three-replica cluster on a chosen disk, and fills it with variables."""

import asyncio
import contextlib
import shutil
import tempfile
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import uvloop

from raftcoord import aio
from raftcoord.local.local_cluster import LocalCluster

REPLICAS: Final = 3
FILL_CLIENTS: Final = 4
FILL_IN_FLIGHT: Final = 100  # per client


class RaftcoordCluster:
    """A `LocalCluster`, with the address and process ids that the benchmarks need.

    Attributes:
        settings: the first replica's configuration.
    """

    def __init__(self, local: LocalCluster, folder: Path) -> None:
        self.local = local
        self.settings = tomllib.loads((folder / "replica-0" / "config.toml").read_text("utf-8"))

    def __repr__(self) -> str:
        return f"<RaftcoordCluster {self.local!r}>"

    @property
    def address(self) -> str:
        return self.local.address

    @property
    def pids(self) -> list[int]:
        """The process ids of the running replicas."""
        pids = [self.local.pid(index) for index in range(self.local.replicas)]
        return [pid for pid in pids if pid is not None]

    def pid(self, index: int) -> int:
        """Return a replica's process id. Raises RuntimeError if the replica is down."""
        pid = self.local.pid(index)
        if pid is None:
            raise RuntimeError(f"replica {index} is down")
        return pid


@contextlib.contextmanager
def raftcoord_cluster(folder: Path, **options: Any) -> Iterator[RaftcoordCluster]:
    """Run a new, empty cluster under `folder`. `options` are server settings."""
    data = Path(tempfile.mkdtemp(prefix="raftcoord-", dir=folder))
    try:
        with LocalCluster(REPLICAS, data, **options) as local:
            yield RaftcoordCluster(local, data)
    finally:
        shutil.rmtree(data, ignore_errors=True)


def fill(address: str, count: int, name: Callable[[int], str], value: Callable[[int], object]) -> None:
    """Set `count` variables, with many writes in flight."""
    uvloop.run(_fill(address, count, name, value))


async def _fill(address: str, count: int, name: Callable[[int], str], value: Callable[[int], object]) -> None:
    numbers = iter(range(count))

    async def set_next_ones(client: aio.Client) -> None:
        for number in numbers:  # all tasks share the iterator, so each number is used once
            await aio.Variable(name(number), client=client).set(value(number))

    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(aio.Client(address)) for _ in range(FILL_CLIENTS)]
        await asyncio.gather(*(set_next_ones(client) for client in clients for _ in range(FILL_IN_FLIGHT)))
