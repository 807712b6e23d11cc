"""`examples/outbox.py` ships each committed order once under faults, and its broken variants do not."""

import contextlib
import sqlite3
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Client, Queue

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "outbox.py"
COMMITTED, ROLLED_BACK = [1, 3], 2
PUT = "jobs.put("
BUGGY = pytest.mark.xfail(raises=pytest.fail.Exception, strict=True)


def load(old: str = "", new: str = "") -> dict[str, Any]:
    """Return the example's globals, after replacing a piece of its source."""
    source, names = EXAMPLE.read_text("utf-8"), {"__name__": "outbox"}
    if old not in source:  # not an assertion, which would pass for the expected failure
        raise LookupError(f"the example no longer has {old!r}")
    exec(compile(source.replace(old, new), EXAMPLE, "exec"), names)
    return names


def column(db: sqlite3.Connection, query: str) -> list[Any]:
    return sorted(value for (value,) in db.execute(query).fetchall())


def run_shop(chaos: Any, outbox: dict[str, Any], file: Path) -> list[int]:
    """Run a shop, a relay and a consumer until nothing is left to do. Return the shipments."""

    def connect() -> contextlib.closing[sqlite3.Connection]:
        return contextlib.closing(sqlite3.connect(file))

    def process(step: Callable[[sqlite3.Connection, Queue[Any]], None]) -> Callable[[], None]:
        def run() -> None:
            with Client(session_ttl="2s"), connect() as db:
                while True:
                    step(db, Queue("shipping"))
                    time.sleep(0.5)

        return run

    def consume(db: sqlite3.Connection, jobs: Queue[Any]) -> None:
        outbox["consume"](lambda: sqlite3.connect(file), jobs)

    def shop() -> None:
        with connect() as db:
            for number in sorted({*COMMITTED, ROLLED_BACK} - {*column(db, "SELECT number FROM orders")}):
                with contextlib.suppress(ValueError), db:
                    outbox["place_order"](db, number)
                    if number == ROLLED_BACK:
                        raise ValueError
                time.sleep(0.4)

    def is_drained() -> bool:
        with connect() as db:
            is_relayed = column(db, "SELECT number FROM orders") == COMMITTED
            is_relayed = is_relayed and not column(db, "SELECT id FROM outbox")
        return is_relayed and not Queue("shipping").unfinished()

    with connect() as db:
        db.executescript(outbox["SCHEMA"])
    chaos.run(shop, process(outbox["relay"]), process(consume), until=is_drained)
    with connect() as db:
        return column(db, "SELECT number FROM shipments")


@pytest.mark.parametrize(
    "change",
    [
        pytest.param((), id="unchanged"),
        pytest.param((").rowcount:", ").rowcount or True:"), marks=BUGGY, id="ships duplicates"),
        pytest.param(
            (PUT, f"db.execute('DELETE FROM outbox'); db.commit(); {PUT}"), marks=BUGGY, id="deletes first"
        ),
    ],
)
def test_outbox_example_ships_each_committed_order_once_under_faults(
    raftcoord_chaos: Any, tmp_path: Path, change: tuple[str, ...]
) -> None:
    assert run_shop(raftcoord_chaos, load(*change), tmp_path / "shop.db") == COMMITTED


@pytest.mark.parametrize(
    ("job_id", "delivered"),
    [("str(uuid.uuid4())", 10), ('db.execute("SELECT count(*) + 1 FROM outbox").fetchone()[0]', 1)],
    ids=["uuid", "reused row id"],
)
def test_outbox_example_needs_ids_that_are_never_reused(
    raftcoord_client: Client, job_id: str, delivered: int
) -> None:
    outbox, jobs = load("str(uuid.uuid4())", job_id), Queue("shipping")
    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        db.executescript(outbox["SCHEMA"])
        for number in range(10):
            with db:
                outbox["place_order"](db, number)
            outbox["relay"](db, jobs)
    assert jobs.qsize() == delivered


def test_outbox_example_commits_every_job_that_its_threads_acknowledge(
    raftcoord_client: Client, tmp_path: Path
) -> None:
    def connect() -> sqlite3.Connection:
        threads.append(threading.get_ident())
        return sqlite3.connect(tmp_path / "shop.db", timeout=60, check_same_thread=False)

    outbox, jobs, threads = load(), Queue("shipping"), []
    with contextlib.closing(connect()) as db:
        db.executescript(outbox["SCHEMA"])
        jobs.put_many((str(number), number) for number in range(200))
        outbox["consume"](connect, jobs, concurrency=8, timeout=0)
        assert (column(db, "SELECT number FROM shipments"), jobs.unfinished()) == (list(range(200)), 0)
    assert len(set(threads)) == len(threads) > 2
