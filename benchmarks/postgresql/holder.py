"""`python -m benchmarks.postgresql.holder SYSTEM DIRECTORY WHO`: a process of the fault drill.

It takes a lock and runs a job, and keeps both until the drill creates the file `finish`. It appends what
happens to a ledger that neither system stores.

Invariants:
  1. Each part starts again after an error, as under a supervisor, until it has finished once.
  2. Each new connection reads the file `address`, which follows the primary as a proxy or DNS name would.
  3. A holder never gives up early, and settings are the defaults, except for the timeout of a statement.
"""

import asyncio
import contextlib
import json
import logging
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.harness.figures import OWN
from benchmarks.postgresql import database
from benchmarks.postgresql.database import PGQUEUER, SQL
from benchmarks.tasks.workloads import NAME
from raftcoord import aio

POLL_S: Final = 0.1
_STATEMENT_TIMEOUT_S: Final = 5
PARTS: Final = {
    OWN: (f"{OWN} lock", f"{OWN} job"),
    SQL: (f"{SQL} advisory lock", "SQL job under a row lock", f"{PGQUEUER} job"),
}


class Event(NamedTuple):
    """A line of the ledger. `what` is "connected", "started", "finished" or "failed"."""

    at: float
    who: str
    part: str
    what: str


def read_ledger(directory: Path) -> list[Event]:
    *lines, _unfinished = (directory / "ledger").read_text().split("\n")
    return [Event(*json.loads(line)) for line in lines]


class _Holder:
    def __init__(self, directory: Path, who: str) -> None:
        self._directory, self._who = directory, who

    def address(self) -> str:
        return (self._directory / "address").read_text()

    def note(self, part: str, what: str) -> None:
        with (self._directory / "ledger").open("a") as ledger:
            ledger.write(json.dumps(Event(time.monotonic(), self._who, part, what)) + "\n")

    async def hold(self, part: str) -> None:
        self.note(part, "started")
        while not (self._directory / "finish").exists():  # noqa: ASYNC110 - another process creates it
            await asyncio.sleep(POLL_S)

    async def supervise(self, part: str, run: Callable[[str], Awaitable[None]]) -> None:
        while True:
            try:
                await run(part)
            except Exception as error:
                print(f"{part}: {error!r}", flush=True)
                self.note(part, "failed")
                await asyncio.sleep(POLL_S)
            else:
                self.note(part, "finished")
                return

    async def lock(self, part: str) -> None:
        self.note(part, "connected")
        async with aio.Lock(NAME):
            await self.hold(part)

    async def job(self, part: str) -> None:
        self.note(part, "connected")
        async with aio.Queue[bytes](NAME).claim():
            await self.hold(part)

    async def connect(self, *_: object, **options: Any) -> Any:
        timeouts = {"timeout": _STATEMENT_TIMEOUT_S, "command_timeout": _STATEMENT_TIMEOUT_S}
        return await database.connect(self.address(), **options | timeouts)

    @contextlib.asynccontextmanager
    async def connection(self, part: str) -> AsyncIterator[Any]:
        connection = await self.connect()
        self.note(part, "connected")
        try:
            yield connection
        finally:
            connection.terminate()

    async def advisory_lock(self, part: str) -> None:
        async with self.connection(part) as connection:
            while not await connection.fetchval("SELECT pg_try_advisory_lock(1)"):  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            await self.hold(part)
            await connection.execute("SELECT pg_advisory_unlock(1)")

    async def row_lock_job(self, part: str) -> None:
        async with self.connection(part) as connection:
            await connection.execute("BEGIN")
            while not await connection.fetch(database.TAKE.format(1)):  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            await self.hold(part)
            await connection.execute("COMMIT")

    async def pgqueuer_job(self, part: str) -> None:
        import asyncpg
        import pgqueuer

        async def handle(_: object) -> None:
            await self.hold(part)
            handled.set_result(None)

        # With a pool, its heartbeats can reconnect to a new primary.
        pool = await asyncpg.create_pool(min_size=2, max_size=10, connect=self.connect)
        manager = pgqueuer.QueueManager(pgqueuer.Queries(pgqueuer.AsyncpgPoolDriver(pool)))
        manager.entrypoint(NAME)(handle)
        self.note(part, "connected")
        handled, running = asyncio.get_running_loop().create_future(), asyncio.create_task(manager.run())
        try:
            await asyncio.wait([handled, running], return_when=asyncio.FIRST_COMPLETED)
            if not handled.done():
                running.result()
            # Look for the acknowledgment itself, because a shutdown raises once the listener is disconnected.
            while await pool.fetchval("SELECT count(*) FROM pgqueuer"):  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
            pool.terminate()


async def _run(system: str, holder: _Holder) -> None:
    async with contextlib.AsyncExitStack() as stack:
        runs = [holder.advisory_lock, holder.row_lock_job, holder.pgqueuer_job]
        if system == OWN:
            await stack.enter_async_context(aio.Client(holder.address()))
            runs = [holder.lock, holder.job]
        await asyncio.gather(*map(holder.supervise, PARTS[system], runs))


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)
    asyncio.run(_run(sys.argv[1], _Holder(Path(sys.argv[2]), sys.argv[3])))
