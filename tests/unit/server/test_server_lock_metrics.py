"""`raftcoord_lock_stalled_seconds` rises only while calls wait behind a grant that does not change."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.server.ops import lock_metrics
from raftcoord.server.ops.prometheus import make_registry
from tests.support.autojump_loop import let_pass, until
from tests.support.blocked_clients import Stage, staged
from tests.support.machine_harness import restored, snapshot
from tests.support.server_harness import leader_and_followers, serving_three

Make = Callable[[aio.Client], Any]


def gauge(stage: Stage) -> float | None:
    registry = make_registry(stage.server.observe, stage.server.config.data_dir)
    return registry.get_sample_value("raftcoord_lock_stalled_seconds")


def lock(client: aio.Client) -> Any:
    return aio.Lock("x", client=client)


def semaphore(client: aio.Client) -> Any:
    return aio.Semaphore(name="x", max_leases=1, client=client)


def multilock(client: aio.Client) -> Any:
    return aio.MultiLock(["free", "x"], client=client)


@pytest.mark.parametrize(("held", "awaited"), [(lock, lock), (semaphore, semaphore), (lock, multilock)])
async def test_lock_gauge_rises_and_clears_each_time(tmp_path: Path, held: Make, awaited: Make) -> None:
    async with staged(tmp_path) as stage:
        holder = await stage.client("holder")
        for ending in ("cancel", "session", "release"):
            hold, waiter = held(holder), await stage.client("waiter")
            await hold.acquire()
            await let_pass(10)
            assert gauge(stage) == 0
            wait = await stage.block(awaited(waiter).acquire())
            await let_pass(10)
            assert gauge(stage) == pytest.approx(20, abs=2)
            if ending == "cancel":
                wait.cancel()
            else:
                await (waiter.close() if ending == "session" else hold.release())
            await until(lambda: not stage.server.status()["waiters"])
            assert gauge(stage) == 0
            assert not stage.server._machine.next_awaited_locks(10)
            if ending != "release":
                await hold.release()


async def test_lock_gauge_ignores_standbys_idle_consumers_and_backpressure(tmp_path: Path) -> None:
    async with staged(tmp_path) as stage:
        one, two = await stage.client("one"), await stage.client("two")
        await aio.Election("leader", client=one).acquire()
        await stage.block(aio.Election("leader", client=two).acquire())
        await stage.block(aio.Queue("idle", client=two).get())
        full = aio.Queue("full", client=two, maxsize=1)
        await full.put(1)
        await stage.block(full.put(2))
        await let_pass(40)
        assert gauge(stage) == 0
        # Only a lock can be an election.
        await semaphore(one).acquire()
        await aio.Variable("x", client=one).set(1, ephemeral=True)
        await stage.block(semaphore(two).acquire())
        await let_pass(10)
        assert gauge(stage) == pytest.approx(10, abs=2)


async def test_lock_gauge_follows_the_grant_of_a_busy_lock_and_not_its_waits(tmp_path: Path) -> None:
    async def work(client: aio.Client) -> None:
        async with lock(client):
            await asyncio.sleep(5)

    async with staged(tmp_path) as stage:
        client = await stage.client("worker")
        async with lock(client):
            for _ in range(12):
                await stage.block(work(client))
        await let_pass(43)
        assert 0 < gauge(stage) <= 6


@pytest.mark.parametrize(
    ("ignored", "namespace", "age_s"),
    [
        ("other, cron/daily", None, 10),
        ("cron/", None, 10),
        ("shop/cron/daily", "shop", 10),
        ("shop/", "shop", 10),
        ("cron,,", None, 30),
        ("cron/", "shop", 30),
    ],
)
async def test_ignored_lock_does_not_hide_another_stall(
    tmp_path: Path, ignored: str, namespace: str | None, age_s: int
) -> None:
    async with staged(tmp_path, metrics_locks_ignored=ignored) as stage:
        for name, its_namespace, wait_s in (("cron/daily", namespace, 20), ("ledger", None, 10)):
            client = await stage.client("client", namespace=its_namespace)
            await aio.Lock(name, client=client).acquire()
            await stage.block(aio.Lock(name, client=client).acquire())
            await let_pass(wait_s)
        assert gauge(stage) == pytest.approx(age_s, abs=2)


async def test_lock_gauge_finds_and_keeps_a_stall_behind_more_waits_than_a_scrape_checks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock_metrics, "NAMES_CHECKED_MAX", 2)
    async with staged(tmp_path, metrics_locks_ignored="standby") as stage:
        client = await stage.client("client")
        for name, waiters in (("standby", 5), ("ledger", 1)):
            await aio.Lock(name, client=client).acquire()
            for _ in range(waiters):
                await stage.block(aio.Lock(name, client=client).acquire())
        await let_pass(10)
        machine = stage.server._machine
        before = snapshot(machine)
        assert [stage.server.observe().lock_stalled_s() > 0 for _ in range(7)] == [False] * 2 + [True] * 5
        assert snapshot(machine) == before
        assert restored(before).next_awaited_locks(10) == machine.next_awaited_locks(10)


async def test_lock_gauge_keeps_its_age_across_a_failover_of_an_idle_cluster(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers:
        leader, followers = await leader_and_followers(servers)
        async with aio.Client([each.config.listen for each in servers], set_as_default=False) as client:
            hold = lock(client)
            await hold.acquire()
            waits = [asyncio.create_task(lock(client).acquire()) for _ in range(2)]
            await let_pass(40)
            await until(lambda: leader._machine.clock() - leader._machine.now_ms >= 4000)  # the log is idle
            before_s = min(each.observe().lock_stalled_s() for each in followers)
            await leader.stop(graceful=False)
            await until(lambda: any(each.frontend.is_serving for each in followers))
            [successor] = [each for each in followers if each.frontend.is_serving]
            _, contention = successor._machine.contention("locks", client.key_of("x"))
            assert contention.blocking_s < before_s <= successor.observe().lock_stalled_s()
            await hold.release()
            await let_pass(3)
            assert 0 < successor.observe().lock_stalled_s() < 10  # the next grant, to the same session
            for wait in waits:
                wait.cancel()
            await asyncio.wait(waits)
