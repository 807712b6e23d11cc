"""SQLite under fault injection: commits are injection points, and locks behave as between real processes."""

import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Client, Variable
from raftcoord.testing.chaos.points import COMMIT, InjectionPoints

pytestmark = [pytest.mark.slow, pytest.mark.raftcoord_seeds(1)]
BUGGY = pytest.mark.xfail(raises=pytest.fail.Exception, strict=True)
DEBIT, CREDIT = "UPDATE accounts SET a = a - 1", "UPDATE accounts SET b = b + 1"


def connect(database: Path | str, **options: Any) -> closing[sqlite3.Connection]:
    connection = sqlite3.connect(database, **options)
    connection.execute("PRAGMA synchronous = OFF")
    return closing(connection)


@pytest.fixture
def database(tmp_path: Path) -> Path:
    with connect(tmp_path / "bank.db") as connection:
        connection.execute("CREATE TABLE accounts AS SELECT 0 AS a, 0 AS b")
    return tmp_path / "bank.db"


def balances(database: Path) -> Any:
    with connect(database) as connection:
        return connection.execute("SELECT a, b FROM accounts").fetchone()


def two_blocks(connection: sqlite3.Connection) -> None:
    for statement in (DEBIT, CREDIT):
        with connection:
            connection.execute(statement)


def autocommit(connection: sqlite3.Connection) -> None:
    connection.isolation_level = None
    for statement in (DEBIT, CREDIT):
        connection.cursor().execute(statement)


def commit_statements(connection: sqlite3.Connection) -> None:
    for statement in (DEBIT, "COMMIT", CREDIT, "COMMIT"):
        connection.execute(statement)


def one_transaction(connection: sqlite3.Connection) -> None:
    connection.execute(DEBIT)
    Variable("transfers").add()  # the other worker runs meanwhile, and finds the database locked
    connection.execute(CREDIT)
    connection.commit()


@pytest.mark.parametrize(
    "transfer",
    [
        *(pytest.param(buggy, marks=BUGGY) for buggy in (two_blocks, autocommit, commit_statements)),
        one_transaction,
    ],
)
def test_sqlite_transfer_stays_balanced_under_faults_only_in_one_transaction(
    raftcoord_chaos: Any, database: Path, transfer: Callable[[Any], None]
) -> None:
    def worker() -> None:
        with Client(session_ttl="1s"), connect(database, timeout=1) as connection:  # shorter than a pause
            transfer(connection)

    raftcoord_chaos.run(worker, worker)
    a, b = balances(database)
    assert a + b == 0
    assert b >= 2


def test_simulated_sqlite_lock_timeout_names_lock_holder(raftcoord_chaos: Any, database: Path) -> None:
    class Connection(sqlite3.Connection):
        """As frameworks define one."""

    def holder() -> None:
        with connect(database) as connection:
            connection.execute(DEBIT)
            Variable("never set").get()

    def waiter() -> None:
        time.sleep(0.1)
        with connect(database, factory=Connection) as connection:
            assert isinstance(connection, Connection)
            connection.executescript(f"PRAGMA busy_timeout = 2000; {CREDIT}")

    start_s = time.monotonic()
    with pytest.raises(
        sqlite3.OperationalError, match=r"For 2 simulated .* holder began one at test_sqlite.py"
    ):
        raftcoord_chaos.run(holder, waiter, kinds=())
    assert 2 < time.monotonic() - start_s < 5
    assert balances(database) == (0, 0)


def test_chaos_workers_can_share_one_sqlite_connection(raftcoord_chaos: Any) -> None:
    def worker() -> None:
        with connection:
            connection.executemany("INSERT INTO log VALUES (?)", ((n,) for n in (1, -1)))
        Variable("n").add()

    with connect(":memory:", check_same_thread=False) as connection:
        connection.execute("CREATE TABLE log (n)")
        raftcoord_chaos.run(worker, worker, kinds=["kill"])
        assert connection.execute("SELECT sum(n), count(*) >= 4 FROM log").fetchone() == (0, 1)


def test_simulated_sqlite_supports_factory_calling_base_init_directly(
    raftcoord_chaos: Any, database: Path
) -> None:
    class Connection(sqlite3.Connection):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            sqlite3.Connection.__init__(self, *arguments, **options)
            self.execute("PRAGMA foreign_keys = ON")

    def worker() -> None:
        with connect(database, factory=Connection) as connection, connection:
            connection.execute(DEBIT)
            connection.execute(CREDIT)
        Variable("transfers").add()

    raftcoord_chaos.run(worker, worker, kinds=["kill"])
    assert sum(balances(database)) == 0


def test_sqlite_commits_do_not_renumber_other_injection_points() -> None:
    points = InjectionPoints("")
    for point in ("before get", f"after {COMMIT}", "after get"):
        points.visit(point, ["kill"])
    assert points.candidates == ["kill@1", "kill@1001", "kill@2"]
