"""`ReadBarrier`: when it requests a turn, and how many requests it admits."""

from typing import Any
from unittest.mock import Mock

import pytest

from raftcoord.server.api import read_barrier
from raftcoord.server.api.read_barrier import ReadBarrier
from tests.support.autojump_loop import until


def test_read_barrier_requests_one_turn_per_batch_of_reads() -> None:
    turns: list[str] = []
    done: list[int] = []
    queue = ReadBarrier(lambda: turns.append("asked"), float)
    connection: Any = Mock(busy_s=0.0, principal="", is_turn_full=False)

    def add(number: int) -> None:
        assert queue.add(lambda _, argument: done.append(argument), connection, number)

    add(1)
    add(2)
    assert turns == ["asked"]
    first = queue.take()
    add(3)  # its round does not wait for the first round
    assert turns == ["asked"] * 2
    queue.run(first)
    queue.run(queue.take())
    assert done == [1, 2, 3]
    add(4)
    assert turns == ["asked"] * 3
    queue.take()
    queue.demote()  # after a loss of leadership, that barrier is never passed
    add(5)
    assert turns == ["asked"] * 4


async def test_read_barrier_defers_excess_reads_to_next_turn_in_order() -> None:
    done: list[int] = []
    queue = ReadBarrier(lambda: None, float)
    connection: Any = Mock(busy_s=0.0, principal="", is_turn_full=True)
    for number in (1, 2, 3, 4):
        queue.add(lambda _, argument: done.append(argument), connection, number, is_read=number != 3)
    first = queue.take()
    queue.add(lambda _, argument: done.append(argument), connection, 5, is_read=True)
    queue.run(first)
    assert done == [3], "only reads have to wait"
    connection.is_turn_full = False
    queue.run(queue.take())
    await until(lambda: queue.is_at_rest)
    assert done == [3, 1, 2, 4, 5]


async def test_read_barrier_shares_capacity_fairly_between_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_barrier, "READS_PENDING_MAX", 100)
    monkeypatch.setattr(read_barrier, "OTHERS_PENDING_MAX", 200)
    done: list[tuple[str, int]] = []
    queue = ReadBarrier(lambda: None, float)

    def add(principal: str, *, is_read: bool = True) -> int:
        """Add requests until one is rejected, up to 1000, and return how many were admitted."""
        connection: Any = Mock(busy_s=0.0, principal=principal, is_turn_full=True)

        def note(connection: Any, number: int) -> None:
            done.append((principal, number))

        return next(n for n in range(1000) if not queue.add(note, connection, n, is_read=is_read))

    assert add("flood") == 50
    assert add("other") == 25
    assert add("") == 25  # no fair share without a token: the cluster has one tenant
    assert add("third", is_read=False) == 50  # keepalives do not compete with reads
    queue.run(queue.take())
    assert done == [("third", number) for number in range(50)]
    await until(lambda: queue.is_at_rest)
    assert done[50:53] == [("flood", 0), ("other", 0), ("", 0)]
    assert [number for principal, number in done if principal == "flood"] == list(range(50))
    assert add("flood") == 50
