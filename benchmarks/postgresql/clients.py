"""PostgreSQL in the queue benchmark: hand-written SQL, and PgQueuer.

Invariants:
  1. Every client uses asyncpg, and statements are prepared.
  2. Each turn starts with new, analyzed tables, so PostgreSQL never pays for bloat or vacuum.
"""

import asyncio
import contextlib
from typing import Any

from benchmarks.postgresql import database
from benchmarks.systems.postgresql import PostgresqlCluster
from benchmarks.tasks.workloads import NAME, PADDING, Contender, Meter, job_value


async def _take_with_row_locks(connection: Any, meter: Meter) -> None:
    take = await connection.prepare(database.TAKE.format(meter.workload.at_once))
    await meter.start()
    await connection.execute("BEGIN")
    while not meter.is_over:
        for (body,) in await take.fetch():
            await meter.run_job(body)
        await connection.execute("COMMIT AND CHAIN")


async def _take_with_leases(connection: Any, meter: Meter) -> None:
    """Run jobs concurrently. Like `work`, acknowledge the finished jobs in the request for the next ones."""
    lease = await connection.prepare(database.LEASE)
    done: list[int] = []
    running: dict[int, asyncio.Task[None]] = {}
    freed = asyncio.Event()

    async def run(job_id: int, body: bytes) -> None:
        await meter.run_job(body)
        done.append(job_id)
        del running[job_id]
        freed.set()

    await meter.start()
    while True:
        finished, done = done, []
        freed.clear()
        free = 0 if meter.is_over else meter.workload.at_once - len(running)
        for job_id, body in await lease.fetch(finished, free):
            running[job_id] = asyncio.create_task(run(job_id, body))
        if not running and not done:
            return
        await freed.wait()


async def sql_client(address: str, meter: Meter) -> None:
    workload, value = meter.workload, job_value(0)

    async def lock_and_unlock() -> None:
        await lock.fetchval()
        if not await unlock.fetchval():
            raise RuntimeError("the advisory lock was not held")

    async with contextlib.AsyncExitStack() as stack:
        connection = await database.connect(address)
        stack.push_async_callback(connection.close)
        if workload.operation == "put":
            insert = await connection.prepare("INSERT INTO jobs (body) VALUES ($1)")
            await meter.repeat(lambda: insert.fetchval(value))
        elif workload.operation == "lock":
            lock = await connection.prepare("SELECT pg_advisory_lock(1)")
            unlock = await connection.prepare("SELECT pg_advisory_unlock(1)")
            await meter.repeat(lock_and_unlock)
        elif workload.operation == "add":
            add = await connection.prepare("UPDATE counter SET n = n + 1 WHERE id = 0 RETURNING n")
            await meter.repeat(add.fetchval)
        elif workload.operation == "jobs" and workload.at_once > 1:
            await _take_with_leases(connection, meter)
        else:
            await _take_with_row_locks(connection, meter)


async def pgqueuer_client(address: str, meter: Meter) -> None:
    import pgqueuer

    workload, value = meter.workload, job_value(0)

    async def handle(job: Any) -> None:
        await meter.run_job(job.payload)
        if meter.is_over:
            manager.shutdown.set()

    async with contextlib.AsyncExitStack() as stack:
        connection = await database.connect(address)
        stack.push_async_callback(connection.close)
        queries = database.pgqueuer_queries(connection)
        if workload.operation == "put":
            await meter.repeat(lambda: queries.enqueue(NAME, value))
            return
        manager = pgqueuer.QueueManager(queries)
        manager.entrypoint(NAME)(handle)
        await meter.start()
        if workload.operation == "batch":
            await manager.run(batch_size=workload.at_once)
        else:  # the largest batch that it allows for this concurrency
            await manager.run(batch_size=workload.at_once // 2, max_concurrent_tasks=workload.at_once)


def _contender(cluster: PostgresqlCluster, client: Any, table: str, insert: str) -> Contender:
    def reset(jobs: int) -> None:
        bodies = f"int8send(n) || '{PADDING.decode()}' FROM generate_series(0::bigint, {jobs - 1}) n"
        empty = "TRUNCATE jobs, counter, pgqueuer, pgqueuer_log; INSERT INTO counter VALUES (0, 0)"
        cluster.sql(empty, f"INSERT INTO {table} {insert} {bodies}", *[f"ANALYZE {table}"] * bool(jobs))
        cluster.settle()

    def stored() -> tuple[int, int]:
        cluster.settle()
        jobs, counter = cluster.sql(f"SELECT count(*) FROM {table}", "SELECT n FROM counter").split()
        return int(jobs), int(counter)

    return Contender(cluster.address, client, reset, stored)


def contenders(cluster: PostgresqlCluster) -> dict[str, Contender]:
    """Create the tables, and return both contenders by name."""
    database.create_tables(cluster)
    insert = f"(priority, status, entrypoint, payload) SELECT 0, 'queued', '{NAME}',"
    return {
        database.SQL: _contender(cluster, sql_client, "jobs", "(body) SELECT"),
        # PgQueuer has no locks or counters, and a worker takes at least two jobs.
        database.PGQUEUER: _contender(cluster, pgqueuer_client, "pgqueuer", insert)._replace(
            can_run=lambda workload: workload.operation == "put" or workload.at_once > 1
        ),
    }
