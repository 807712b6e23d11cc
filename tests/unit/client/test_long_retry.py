"""A function that `transact` or `update` keeps retrying is named in the log."""

import functools
import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.client import deadline
from raftcoord.client.deadline import LONG_RETRY_CONFLICTS, LONG_RETRY_S, Deadline
from tests.support.autojump_loop import let_pass
from tests.support.fake_replica import on_jumping_time
from tests.support.server_harness import serving


@pytest.fixture(autouse=True)
def _forget_warnings() -> Iterator[None]:
    deadline._warn_of_retries.cache_clear()
    yield
    deadline._warn_of_retries.cache_clear()


def warned(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.split()[1].rpartition(".")[2] for each in caplog.messages if each.startswith("long_retry")]


@pytest.mark.parametrize(
    ("conflicts", "total_s", "is_logged"),
    [
        (LONG_RETRY_CONFLICTS, LONG_RETRY_S, True),
        (LONG_RETRY_CONFLICTS - 1, 3600, False),  # an outage, or a slow function
        (10_000, LONG_RETRY_S - 1, False),  # a burst of contention
    ],
)
def test_warning_needs_many_conflicts_and_a_long_time(
    caplog: pytest.LogCaptureFixture, conflicts: int, total_s: float, is_logged: bool
) -> None:
    def charge() -> None: ...

    for function in charge, functools.partial(charge):  # the second call adds no warning
        times = itertools.chain([100.0], itertools.repeat(100.0 + total_s))
        call = Deadline(None, times.__next__, "a transaction")
        for _ in range(conflicts):
            call.note_conflict(function)
    assert warned(caplog) == ["charge"] * is_logged


@pytest.mark.parametrize("how", ["commits", "raises", "update"])
async def test_function_that_changes_what_it_read_through_another_client_is_named_and_still_retried(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, how: str
) -> None:
    async with (
        serving(tmp_path) as server,
        aio.Client(server.config.listen, **on_jumping_time({"set_as_default": False})) as client,
        aio.Client(server.config.listen, **on_jumping_time({"set_as_default": False})) as other,
    ):
        charged = aio.Variable("charged", client)

        async def charge(before: int) -> int:
            if before < 40:
                await aio.Variable("charged", other).add(1)
                await let_pass(1)
            return before

        async def place_order(transaction: aio.Transaction) -> None:
            before = await charge(await transaction.get(charged, 0))
            await transaction.get(aio.Variable("orders", client), 0)
            if how == "raises" and before < 40:
                raise ValueError
            transaction.set(aio.Variable("orders", client), 1)

        await (charged.update(charge, default=0) if how == "update" else client.transact(place_order))
        assert await charged.get() == 40
    assert warned(caplog) == ["charge" if how == "update" else "place_order"]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["commits", "raises", "update"])
def test_blocking_calls_warn_too(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, how: str
) -> None:
    monkeypatch.setattr(deadline, "LONG_RETRY_S", 0)
    with (
        raftcoord.LocalCluster(1) as cluster,
        raftcoord.Client(cluster, set_as_default=False) as client,
        raftcoord.Client(cluster, set_as_default=False) as other,
    ):
        charged = raftcoord.Variable("charged", client)

        def charge(before: int) -> int:
            if before < 40:
                raftcoord.Variable("charged", other).add(1)
            return before

        def place_order(transaction: raftcoord.Transaction) -> None:
            before = charge(transaction.get(charged, 0))
            transaction.get(raftcoord.Variable("orders", client), 0)
            if how == "raises" and before < 40:
                raise ValueError
            transaction.set(raftcoord.Variable("orders", client), 1)

        charged.update(charge, default=0) if how == "update" else client.transact(place_order)
    assert warned(caplog) == ["charge" if how == "update" else "place_order"]
