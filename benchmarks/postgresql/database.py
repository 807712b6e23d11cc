"""The tables and statements of the hand-written job queue, and their setup."""

from importlib import metadata
from importlib.util import find_spec
from typing import Any, Final

import uvloop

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
