"""Helpers that start real Dask clusters, run asynchronous clients and kill workers."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable
from typing import Any, Final

import dask.config
from distributed import Client
from distributed import LocalCluster as DaskCluster

from tests.support.waiting import eventually

NO_WORKERS_TIMEOUT: Final = "2m"


def start_dask(workers: int = 2, threads_per_worker: int = 4, **options: Any) -> DaskCluster:
    """Start a Dask cluster on free ports.

    A task that is pinned to a lost worker fails after a timeout. By default, Dask would wait indefinitely.
    """
    with dask.config.set({"distributed.scheduler.no-workers-timeout": NO_WORKERS_TIMEOUT}):
        return DaskCluster(
            n_workers=workers, threads_per_worker=threads_per_worker, dashboard_address=":0", **options
        )


@contextlib.contextmanager
def dask_client(plugin=None, workers=1):
    """Yield the client of a new cluster in this process. Its attribute `warned` collects warnings."""
    with (
        start_dask(workers, processes=False, protocol="tcp", host="127.0.0.1") as cluster,
        Client(cluster) as client,
    ):
        client.warned = collect_warnings(client)
        if plugin is not None:
            client.register_plugin(plugin)
        yield client


def in_async_client(
    cluster: DaskCluster, body: Callable[[Client], Awaitable[None]], within_s: float = 120
) -> None:
    """Run a coroutine function with an asynchronous Dask client."""

    async def run() -> None:
        async with Client(cluster.scheduler_address, asynchronous=True) as client:
            await asyncio.wait_for(body(client), within_s)

    asyncio.run(run())


def worker_pids(client: Client) -> dict[str, int]:
    """Return each worker's process id, keyed by its address."""
    pids: dict[str, int] = client.run(os.getpid)
    return pids


def kill_worker(client: Client, address: str) -> None:
    """Kill a worker process with SIGKILL; its nanny starts a replacement.

    Waits until the scheduler has noticed, so that no further tasks are assigned to the dead worker.
    """
    os.kill(worker_pids(client)[address], signal.SIGKILL)
    assert eventually(lambda: address not in client.scheduler_info()["workers"])


def collect_warnings(client: Client) -> list[str]:
    """Return a list that receives the warnings that the scheduler and the workers send to `client`."""
    warned: list[str] = []
    client.subscribe_topic("warn", lambda event: warned.append(event[1]))
    return warned


def lose_session(store):
    """Make a synchronous raftcoord client give up its session, as after a network partition."""

    async def lose():
        store.aio.core.on_session_lost(store.aio.core.session, "test")

    store.run(lose())


def set_handler(scheduler, operation, handler) -> None:
    """Replace a request handler, even if Dask has cached the current one."""
    scheduler.handlers[operation] = handler
    getattr(scheduler, "_get_handler_cache", {}).clear()
