"""The default run finds seven classic bugs, and passes the correct version of each.

Side effects go to an ordinary list, mock or SQLite file.
"""

import sqlite3
import time
import uuid
from contextlib import closing
from pathlib import Path
from typing import Any, Final
from unittest import mock

import pytest

from raftcoord import Client, Election, Lock, Queue, Variable

pytestmark = [pytest.mark.slow, pytest.mark.sampled]

ORDERS: Final = [0, 1, 2]
TTL: Final = "2s"

buggy_and_correct: Final = pytest.mark.parametrize(
    "is_correct",
    [
        pytest.param(False, id="buggy", marks=pytest.mark.xfail(raises=pytest.fail.Exception, strict=True)),
        pytest.param(True, id="correct"),
    ],
)


def execute(database: Path, statement: str, *parameters: object) -> list[Any]:
    """Run one statement in its own transaction, and return its rows."""
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute("PRAGMA synchronous = OFF")
        return connection.execute(statement, parameters).fetchall()


@buggy_and_correct
def test_chaos_finds_lost_item_when_ack_precedes_work(raftcoord_chaos: Any, is_correct: bool) -> None:
    shipped = []

    def worker() -> None:
        with Client(session_ttl=TTL):
            for claim in Queue("orders").claims():
                if not is_correct:
                    claim.ack()
                shipped.append(claim.value)
                if is_correct:
                    claim.ack()

    Queue("orders").put_many(ORDERS)
    raftcoord_chaos.run(worker, worker, until=lambda: set(shipped) == set(ORDERS), timeout="10s")


@buggy_and_correct
def test_chaos_finds_duplicate_effect_of_non_idempotent_handler(
    raftcoord_chaos: Any, tmp_path: Path, is_correct: bool
) -> None:
    database = tmp_path / "shop.db"
    execute(database, f"CREATE TABLE charges (id INTEGER {'UNIQUE' if is_correct else ''})")

    def worker() -> None:
        with Client(session_ttl=TTL):
            for claim in Queue("orders").claims():
                with claim:
                    execute(database, "INSERT OR IGNORE INTO charges VALUES (?)", claim.value)

    def charged() -> list[int]:
        return [order for (order,) in execute(database, "SELECT id FROM charges ORDER BY id")]

    Queue("orders").put_many(ORDERS)
    raftcoord_chaos.run(worker, worker, until=lambda: set(charged()) == set(ORDERS))
    assert charged() == ORDERS


@buggy_and_correct
def test_chaos_finds_duplicate_put_without_deduplication_key(raftcoord_chaos: Any, is_correct: bool) -> None:
    outbox = list(ORDERS)

    def producer() -> None:
        with Client(session_ttl=TTL):
            while outbox:
                if is_correct:
                    Queue("orders").put(outbox[0], key=f"order {outbox[0]}", once_for="1h")
                else:
                    Queue("orders").put(outbox[0])
                del outbox[0]

    raftcoord_chaos.run(producer)
    assert Queue("orders").get(batch=True) == ORDERS


@buggy_and_correct
def test_chaos_finds_double_charge_with_fresh_idempotency_key_per_retry(
    raftcoord_chaos: Any, is_correct: bool
) -> None:
    provider = mock.Mock()

    def worker() -> None:
        with Client(session_ttl=TTL):
            for claim in Queue("orders").claims():
                with claim:
                    provider.charge(claim.value, key=f"order {claim.value}" if is_correct else uuid.uuid4())

    def charged() -> list[int]:
        return sorted({call.kwargs["key"]: call.args[0] for call in provider.charge.mock_calls}.values())

    Queue("orders").put_many(ORDERS)
    raftcoord_chaos.run(worker, worker, until=lambda: set(charged()) == set(ORDERS))
    assert charged() == ORDERS


@buggy_and_correct
def test_chaos_finds_lost_update_without_fencing_token(
    raftcoord_chaos: Any, tmp_path: Path, is_correct: bool
) -> None:
    database = tmp_path / "shop.db"
    execute(database, "CREATE TABLE stock AS SELECT 0 AS sold, 0 AS fence")
    sales = []

    def seller() -> None:
        with Client(session_ttl=TTL), Lock("stock") as lock:
            fence = lock.fence if is_correct else 0
            execute(database, "UPDATE stock SET fence = max(fence, ?)", fence)
            [(sold,)] = execute(database, "SELECT sold FROM stock")
            time.sleep(0.05)
            execute(database, "UPDATE stock SET sold = ? WHERE fence = ?", sold + 1, fence)
            if execute(database, "SELECT fence FROM stock") == [(fence,)]:
                sales.append(sold + 1)

    raftcoord_chaos.run(seller, seller)
    [(sold,)] = execute(database, "SELECT sold FROM stock")
    assert sold >= len(sales)  # a seller can be killed between its commit and its receipt


@buggy_and_correct
def test_chaos_finds_lost_update_in_unlocked_read_modify_write(
    raftcoord_chaos: Any, is_correct: bool
) -> None:
    receipts = []

    def deposit() -> None:
        with Client(session_ttl=TTL):
            balance = Variable("balance")
            if is_correct:
                balance.update(lambda amount: amount + 1, default=0)
            else:
                balance.set(balance.get(default=0) + 1)
            receipts.append(1)

    def deposit_later() -> None:
        time.sleep(1)  # without a fault, the deposits do not overlap
        deposit()

    raftcoord_chaos.run(deposit, deposit_later)
    assert Variable("balance").get() >= len(receipts)


@buggy_and_correct
def test_chaos_finds_stale_write_by_deposed_leader(raftcoord_chaos: Any, is_correct: bool) -> None:
    reports: list[int] = []  # the fencing token of each report's author

    def publish(fence: int) -> None:
        if not is_correct or fence >= max(reports, default=0):
            reports.append(fence)

    def candidate() -> None:
        with Client(session_ttl=TTL), Election("reporter") as leadership:
            fence = leadership.fence
            while True:
                time.sleep(0.2)
                publish(fence)

    raftcoord_chaos.run(candidate, candidate, until=lambda: len(reports) >= 5)
    assert reports == sorted(reports)
