"""Fault injection finds realistic application bugs, and the fixed version of each program passes.

A test marked with `finds` must fail in one of its runs. pytest reports it as an expected failure.
"""

import time
from collections.abc import Callable
from typing import Any, Final

import pytest

from raftcoord import Client, Election, Lock, LockLost, Pub, Queue, Sub, Variable, aio

pytestmark = [pytest.mark.slow, pytest.mark.sampled]

ORDERS: Final = 8
STEPS: Final = 3
TTL: Final = "2s"


finds: Final = pytest.mark.xfail(raises=pytest.fail.Exception, strict=True)


# A counter.


def count(change: Callable[[], object]) -> None:
    with Client(session_ttl=TTL):
        for _ in range(STEPS):
            change()


def get_and_set() -> None:
    Variable("n").set(Variable("n").get(default=0) + 1)


def get_and_set_with_a_lock() -> None:
    with Lock("counting"):
        get_and_set()


def get_and_set_with_an_unfenced_lock() -> None:
    with Lock("counting", fenced=False):
        get_and_set()


def update() -> None:
    Variable("n").update(lambda n: n + 1, default=0)


# Without a fence, a lock holder that pauses sets the variable too late.
@finds
@pytest.mark.parametrize("change", [get_and_set, get_and_set_with_an_unfenced_lock])
def test_chaos_finds_lost_increment_with_get_then_set(raftcoord_chaos: Any, change: Any) -> None:
    raftcoord_chaos.run(*[lambda: count(change)] * 3)
    assert Variable("n").get() >= 3 * STEPS


@pytest.mark.parametrize("change", [update, get_and_set_with_a_lock])
def test_update_or_lock_loses_no_increment_under_faults(raftcoord_chaos: Any, change: Any) -> None:
    raftcoord_chaos.run(*[lambda: count(change)] * 3)
    assert Variable("n").get() >= 3 * STEPS


# Orders in a queue.


def put_orders() -> None:
    """Put each order at least once, even if processes are killed meanwhile."""
    with Client(session_ttl=TTL), Lock("shop"):
        for order in range(Variable("put").get(default=0), ORDERS):
            Queue("todo").put(order)
            Variable("put").set(order + 1)


def get_orders() -> None:
    with Client(session_ttl=TTL):
        while True:
            order = Queue("todo").get()
            time.sleep(0.2)
            Variable(("done", order)).set(True)


def claim_orders() -> None:
    with Client(session_ttl=TTL):
        for claim in Queue("todo").claims():
            with claim:
                time.sleep(0.2)
                Variable(("done", claim.value)).set(True)


async def claim_orders_with_asyncio() -> None:
    async with aio.Client(session_ttl=TTL):
        async for claim in aio.Queue("todo").claims():
            async with claim:
                await aio.Variable(("done", claim.value)).set(True)


def missing() -> list[int]:
    return [order for order in range(ORDERS) if not Variable(("done", order)).get(default=False)]


@finds
def test_chaos_finds_lost_item_with_get_instead_of_claim(raftcoord_chaos: Any) -> None:
    raftcoord_chaos.run(put_orders, get_orders, get_orders, until=lambda: not missing())


@pytest.mark.parametrize("worker", [claim_orders, claim_orders_with_asyncio])
def test_claim_loses_no_item_under_faults(raftcoord_chaos: Any, worker: Any) -> None:
    raftcoord_chaos.run(put_orders, worker, worker, until=lambda: not missing())


# A lock holder or leader that writes to a database.


def sell(table: Any, lock: Any, is_fenced: bool) -> None:
    """Increment the database counter the required number of times for one process."""
    with Client(session_ttl=TTL):
        for _ in range(STEPS):
            with lock() as held:
                if is_fenced:
                    sell_one(table, held.fence)
                else:
                    table["sold"] = table.get("sold", 0) + 1


def sell_one(table: Any, fence: int) -> None:
    """Fence off earlier lock holders, then write only if no later holder has done the same."""
    sold, _ = table.change("sold", lambda row: ((row or (0, 0))[0], max(fence, (row or (0, 0))[1])))

    def write(row: tuple[int, int]) -> tuple[int, int]:
        if row[1] != fence:
            raise LockLost("a later holder has written")
        return sold + 1, fence

    table.change("sold", write)


@finds
@pytest.mark.parametrize("lock", [Lock, Election])
def test_chaos_finds_lost_write_when_lock_holder_ignores_fencing_token(
    raftcoord_chaos: Any, lock: Any
) -> None:
    table = raftcoord_chaos.table
    raftcoord_chaos.run(*[lambda: sell(table, lambda: lock("shop"), is_fenced=False)] * 3)
    assert table["sold"] >= 3 * STEPS


@pytest.mark.parametrize("lock", [Lock, Election])
def test_fenced_lock_holder_loses_no_write_under_faults(raftcoord_chaos: Any, lock: Any) -> None:
    table = raftcoord_chaos.table
    raftcoord_chaos.run(*[lambda: sell(table, lambda: lock("shop"), is_fenced=True)] * 3)
    assert table["sold"][0] >= 3 * STEPS


# Topic messages.


def publish() -> None:
    with Client(session_ttl=TTL), Lock("news"):
        for message in range(Variable("published").get(default=0), STEPS):
            Pub("news").put(message)
            Variable("published").set(message + 1)


def read(is_handled_first: bool) -> None:
    with Client(session_ttl=TTL):
        messages = Sub("news", from_offset=Variable("next").get(default="start"))
        for message in messages:
            if not is_handled_first:
                Variable("next").set(messages.offset)
            Variable(("done", message)).set(True)
            Variable("next").set(messages.offset)


def is_read() -> bool:
    return all(Variable(("done", message)).get(default=False) for message in range(STEPS))


@finds
def test_chaos_finds_lost_message_when_offset_is_saved_before_handling(raftcoord_chaos: Any) -> None:
    raftcoord_chaos.run(publish, lambda: read(is_handled_first=False), until=is_read)


def test_subscriber_handling_before_saving_offset_loses_no_message(raftcoord_chaos: Any) -> None:
    raftcoord_chaos.run(publish, lambda: read(is_handled_first=True), until=is_read)
