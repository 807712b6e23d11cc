"""The tables and statements of the hand-written job queue, and the setup that both commands share."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import uvloop

from benchmarks.harness import report
from benchmarks.harness.host import file_system
from benchmarks.systems import postgresql
from benchmarks.systems.postgresql import PostgresqlCluster

SQL: Final = postgresql.NAME
PGQUEUER: Final = "PgQueuer"
_SCHEMA: Final = """
    CREATE TABLE jobs (
        id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        leased_until timestamptz NOT NULL DEFAULT '-infinity',
        body bytea
    );
    CREATE TABLE counter (id int PRIMARY KEY, n bigint)
"""
# Claims jobs with row locks. The transaction stays open while they run, and its commit acknowledges them.
TAKE: Final = """
    DELETE FROM jobs WHERE id = ANY(ARRAY(SELECT id FROM jobs ORDER BY id LIMIT {} FOR UPDATE SKIP LOCKED))
    RETURNING body
"""
# Acknowledges the jobs in $1, and leases up to $2 more, in one commit.
LEASE: Final = """
    WITH done AS (DELETE FROM jobs WHERE id = ANY($1))
    UPDATE jobs SET leased_until = now() + '30s' WHERE id = ANY(ARRAY(
        SELECT id FROM jobs WHERE leased_until < now() ORDER BY id LIMIT $2 FOR UPDATE SKIP LOCKED
    )) RETURNING id, body
"""


async def connect(address: str, **options: Any) -> Any:
    import asyncpg

    return await asyncpg.connect(address, **options)


def pgqueuer_queries(connection: Any) -> Any:
    import pgqueuer

    return pgqueuer.Queries(pgqueuer.AsyncpgDriver(connection))


def create_tables(cluster: PostgresqlCluster) -> None:
    async def create() -> None:
        connection = await connect(cluster.address)
        await connection.execute(_SCHEMA)
        await pgqueuer_queries(connection).install()
        await connection.close()

    uvloop.run(create())


def versions(cluster: PostgresqlCluster) -> list[str]:
    return [f"{SQL} {cluster.version}", f"{PGQUEUER} {metadata.version('pgqueuer')}"]


def skip_reason() -> str | None:
    """Return why the server or its clients cannot run here, or None if they can."""
    for module in "asyncpg", "pgqueuer":
        if find_spec(module) is None:
            return f'{module} is not installed. To install it: pip install ".[bench]"'
    return postgresql.skip_reason()


def parse_options(parser: argparse.ArgumentParser, arguments: Sequence[str] | None) -> argparse.Namespace:
    """Add the shared options, and parse. `alone` is also set if PostgreSQL must be skipped."""
    parser.add_argument("--alone", action="store_true", help="measure only raftcoord")
    parser.add_argument("--data-dir", type=Path, default=report.RESULTS, help="for the servers' data")
    parser.add_argument("--json", type=Path, help="result file")
    parser.add_argument("--page", action="store_true", help="update the table in the manual")
    options = parser.parse_args(arguments)
    if not options.alone and (reason := skip_reason()):
        print(f"Skipping {SQL}, because {reason}")
        options.alone = True
    if options.page and (options.alone or options.only != parser.get_default("only")):
        parser.error(f"--page needs {SQL}, and cannot be combined with --only")
    options.data_dir = options.data_dir.resolve()
    options.data_dir.mkdir(parents=True, exist_ok=True)
    if options.page and file_system(options.data_dir) == "tmpfs":
        parser.error(f"{options.data_dir} is on tmpfs, where fsync is free. Choose a disk with --data-dir")
    return options
