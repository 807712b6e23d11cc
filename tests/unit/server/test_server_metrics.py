"""A replica's metrics match what its clients did."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import generate_latest

from raftcoord import aio
from raftcoord.objects.queue.handles.declarations import put_operation
from raftcoord.objects.queue.operations import ClaimLabelled, Nack
from raftcoord.objects.queue.replica.serving import OUTCOMES
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import encode_frame
from raftcoord.protocol.values import NAME_BYTES_MAX, pack_name
from raftcoord.server.ops import queue_metrics
from raftcoord.server.ops.prometheus import make_registry
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import let_pass, until
from tests.support.machine_harness import snapshot
from tests.support.machine_replica import harness_at
from tests.support.server_harness import NAME, VALUE, RawClient, serving


class Counting(RawClient):
    """A client that counts the bytes it sends and receives."""

    wrote = read = 0

    def send(self, message: Any) -> None:
        Counting.wrote += len(encode_frame(message))
        super().send(message)

    async def receive(self) -> Any:
        message = await super().receive()
        Counting.read += 0 if message is None else len(encode_frame(message))
        return message


async def test_server_counters_match_client_activity(server: ReplicaServer) -> None:
    Counting.wrote = Counting.read = 0
    one, two = [await Counting.with_session(server, nonce=nonce * 16) for nonce in (b"a", b"b")]
    status = (await (await Counting.observer(server)).ask([-1, "status"]))[2]
    assert (status["connections"], status["sessions"], status["waiters"]) == (3, 2, 0)
    for sequence in range(1, 6):
        assert (await one.ask([sequence, 0, variable.Set(NAME, VALUE)]))[1] == Code.OK
    assert (await two.ask([1, 0, variable.Get(b"unset")]))[1] == Code.WAITING
    assert (await two.ask([2, 0, variable.Get(NAME, wait=False)]))[1] == Code.OK
    assert server.status()["waiters"] == 1
    assert server.status()["objects"]["variables"] == 2
    counters = server.metrics.as_counters()
    assert counters["connections_accepted"] == 3
    # Bootstrapping takes four operations in two batches, and opening a session takes one.
    assert (counters["operations"], counters["batches"]) == (4 + 2 + 5 + 2, 2 + 2 + 5 + 1)
    assert counters["sessions_expired"] == 0
    assert (counters["bytes_received"], counters["bytes_sent"]) == (Counting.wrote, Counting.read)
    await two.close()  # the other client goes silent
    await until(lambda: server.status()["sessions"] == 0)
    assert server.metrics.as_counters()["sessions_expired"] == 2


async def test_queue_metrics_report_depth_and_idle_time(tmp_path: Path) -> None:
    async with serving(tmp_path, metrics_queues="jobs, shop/mail") as server:
        registry = make_registry(server.observe, str(tmp_path))

        def seen(name: str, queue: str) -> float:
            value = registry.get_sample_value(f"raftcoord_queue_{name}", {"queue": queue})
            assert value is not None
            return value

        async with (
            aio.Client(server.config.listen, set_as_default=False) as client,
            aio.Client(server.config.listen, namespace="shop", set_as_default=False) as shop,
        ):
            jobs = aio.Queue("jobs", client=client)
            await jobs.put_many([1, 2])
            await aio.Queue("mail", client=shop).put(1)
            assert (seen("items", "jobs"), seen("items", "shop/mail")) == (2, 1)
            await let_pass(700)
            assert 700 <= seen("idle_seconds", "jobs") < 710
            assert await jobs.get() == 1
            assert (seen("items", "jobs"), seen("idle_seconds", "jobs")) == (1, 0)
            await let_pass(60)
            await jobs.get()
            await let_pass(60)
            assert (seen("items", "jobs"), seen("idle_seconds", "jobs")) == (0, 0)
            await jobs.put(3, delay="1d")
            await let_pass(60)
            assert (seen("items", "jobs"), seen("idle_seconds", "jobs")) == (1, 0)
            await jobs.put_many(range(5))
            async with await jobs.claim_many(2):
                assert [seen(name, "jobs") for name in ("items", "ready_items", "claimed_items")] == [4, 3, 2]


async def test_queue_metrics_report_a_stall_and_no_fault_while_paused(tmp_path: Path) -> None:
    async with (
        serving(tmp_path, metrics_queues="shop/jobs") as server,
        aio.Client(server.config.listen, namespace="shop", set_as_default=False) as client,
    ):
        registry = make_registry(server.observe, str(tmp_path))

        def seen(*names: str) -> list[float | None]:
            labels = {"queue": "shop/jobs"}
            return [registry.get_sample_value(f"raftcoord_queue_{name}", labels) for name in names]

        ages, states = ("oldest_ready_seconds", "oldest_claim_seconds"), ("stalled", "paused", "idle_seconds")
        assert seen(*ages, *states) == [0] * 5
        jobs = aio.Queue("jobs", client=client)
        await jobs.put_many(["hangs", "waits"])
        await let_pass(30)
        claim = await jobs.claim()
        assert seen(*states) == [0, 0, 0]
        await let_pass(70)
        assert seen(*ages) == pytest.approx([100, 70], abs=5)
        assert seen(*states) == [1, 0, pytest.approx(70, abs=5)]
        await jobs.pause()
        assert seen(*states) == [0, 1, 0]
        await let_pass(30)
        assert seen(*states) == [0, 1, 0]
        await claim.ack()
        await let_pass(30)
        await jobs.resume()
        assert seen(*states, "oldest_claim_seconds") == [0] * 4


async def test_queue_metrics_count_parked_items_and_blocked_groups(tmp_path: Path) -> None:
    async with (
        serving(tmp_path, metrics_queues="jobs") as server,
        aio.Client(server.config.listen, set_as_default=False) as client,
    ):
        registry = make_registry(server.observe, str(tmp_path))

        def seen() -> list[float | None]:
            names = "items", "ready_items", "blocked_groups"
            return [registry.get_sample_value(f"raftcoord_queue_{name}", {"queue": "jobs"}) for name in names]

        assert seen() == [0, 0, 0]
        jobs = aio.Queue("jobs", client=client)
        await jobs.put_many(["hangs", "waits"], group="a")
        await jobs.put_many(["ready", "waits"], group="b")
        claim = await jobs.claim()
        assert seen() == [3, 1, 0]
        await let_pass(70)
        assert seen() == [3, 1, 1]
        await claim.ack()
        assert seen() == [3, 2, 0]


async def test_queue_metrics_count_each_outcome_although_the_empty_queue_is_deleted(tmp_path: Path) -> None:
    async with (
        serving(tmp_path, metrics_queues="shop/jobs") as server,
        aio.Client(server.config.listen, namespace="shop", set_as_default=False) as client,
    ):

        def seen() -> dict[str, float]:
            families = make_registry(server.observe, str(tmp_path)).collect()
            [family] = [each for each in families if each.name == "raftcoord_queue_outcomes"]
            assert {each.labels["queue"] for each in family.samples} == {"shop/jobs"}
            return {each.labels["outcome"]: each.value for each in family.samples}

        assert seen() == dict.fromkeys(OUTCOMES, 0)
        jobs = aio.Queue("jobs", client=client)
        await jobs.put_many(range(3))
        for claim in await jobs.claim_many(3):
            await claim.ack()
        await jobs.configure(deliveries_max=2, dead_letter="dead", retry_delay=0)
        await jobs.put_many(["fails", "is rejected"])
        for _ in range(2):
            await (await jobs.claim()).nack()
        for _ in range(4):
            await (await jobs.claim()).snooze(0)
        await (await jobs.claim()).reject("gone")
        counts = {"acked": 3, "failed": 2, "snoozed": 4, "rejected": 1, "dead_lettered": 2, "dropped": 0}
        assert seen() == counts


def test_queue_metrics_see_blocked_groups_after_the_replica_has_loaded_a_snapshot() -> None:
    harness = harness_at()
    watched = queue_metrics.WatchedQueues("listed", harness.machine, SimpleNamespace(now=float))
    harness.let_pass(1000)
    worker = harness.open()
    harness.machine.restore([snapshot(harness.machine)])
    for name in map(pack_name, ("listed", "other")):
        worker.send(put_operation(name, [b"\x01", b"\x02"], None, group="g"))
        worker.send(Nack(name, worker.send(ClaimLabelled(name))[1][0], 3_600_000))
    assert (watched.collect()[0].blocked_groups, watched.count_unlisted()) == (1, {"blocked": 1})


def unlisted_queues(server: ReplicaServer) -> tuple[float, ...]:
    """Scrape once, and return the numbers of stalled and of blocked queues."""
    families = make_registry(server.observe, ".").collect()
    [family] = [each for each in families if each.name == "raftcoord_unlisted_queues"]
    return tuple(sample.value for sample in family.samples)


async def test_stuck_queues_that_are_not_listed_are_counted_without_their_names(tmp_path: Path) -> None:
    async with (
        serving(tmp_path, metrics_queues="listed") as server,
        aio.Client(server.config.listen, set_as_default=False) as client,
    ):
        names = "listed", "secret stalled", ("shop", 7)
        listed, stalled, blocked = (aio.Queue(name, client=client) for name in names)
        for jobs in (listed, stalled):
            await jobs.put_many(["hangs", "waits"])
        claims = [await listed.claim(), await stalled.claim()]
        await blocked.put_many(["fails", "waits"], group="secret group")
        assert unlisted_queues(server) == (0, 0)
        await (await blocked.claim()).nack(delay="1h")
        await let_pass(70)
        assert unlisted_queues(server) == (1, 1)
        assert b"secret " not in generate_latest(make_registry(server.observe, str(tmp_path)))
        await blocked.pause()
        assert unlisted_queues(server) == (1, 0)
        await blocked.resume()
        for claim in claims:
            await claim.ack()
        assert unlisted_queues(server) == (0, 1)
        await blocked.delete()
        assert unlisted_queues(server) == (0, 0)


async def test_scrapes_take_turns_with_many_unlisted_queues_and_do_not_flap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_metrics, "SCAN_COST_MAX", 2 * 4 * 11)  # four of these queues in each half
    async with serving(tmp_path) as server, aio.Client(server.config.listen, set_as_default=False) as client:
        queues = [aio.Queue(f"q{number}", client=client) for number in range(10)]
        for jobs in queues:
            await jobs.put_many(["fails", "waits"], group="g")
            await (await jobs.claim()).nack(delay="1h")
        assert [unlisted_queues(server)[1] for _ in range(6)] == [4, 8, 10, 10, 10, 10]
        for jobs in queues:
            await jobs.delete()
        assert unlisted_queues(server)[1] == 5
        assert unlisted_queues(server)[1] == 0


async def test_backup_age_metric_tracks_newest_backup(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        registry = make_registry(server.observe, str(tmp_path))
        assert registry.get_sample_value("raftcoord_backup_ago_seconds") is None
        await let_pass(200)
        observer = await RawClient.observer(server)
        assert await observer.ask([-1, "backup_taken", 5000]) == [-1, Code.OK, None]
        assert await observer.ask([-2, "backup_taken", 90_000]) == [-2, Code.OK, None]  # an older backup
        await let_pass(100)
        age_s = registry.get_sample_value("raftcoord_backup_ago_seconds")
        assert 105 <= age_s < 110


@pytest.mark.usefixtures("virtual_wall_clock")
async def test_schedule_metrics_are_aggregated_without_names(tmp_path: Path) -> None:
    async with serving(tmp_path) as server, aio.Client(server.config.listen, set_as_default=False) as client:
        full = aio.Queue("full", client=client, maxsize=1)
        await full.put(1)
        await aio.Schedule("a secret plan", full, every="1s", client=client).start()
        await aio.Schedule("nobody takes it", "jobs", every="1s", client=client).start()
        await let_pass(100)
        registry = make_registry(server.observe, str(tmp_path))
        assert registry.get_sample_value("raftcoord_schedules_prevented") == 1
        assert 98 <= (registry.get_sample_value("raftcoord_schedules_late_seconds") or 0) <= 101
        assert 98 <= (registry.get_sample_value("raftcoord_schedule_times_missed_total") or 0) <= 101
        assert registry.get_sample_value("raftcoord_objects", {"kind": "schedules"}) == 2
        assert b"secret plan" not in generate_latest(registry)


async def test_labeled_metrics_export_value_per_label(server: ReplicaServer, tmp_path: Path) -> None:
    registry, counts = make_registry(server.observe, str(tmp_path)), {"frame": 2, "hello": 1, "silence": 3}
    server.metrics.rejected.update(counts)
    server.metrics.comparisons.update(different=4, same=5)
    for reason, count in counts.items():
        assert registry.get_sample_value("raftcoord_rejected_total", {"reason": reason}) == count
    for outcome, count in (("different", 4), ("same", 5), ("too_few", 0)):
        assert registry.get_sample_value("raftcoord_comparisons_total", {"outcome": outcome}) == count


async def test_queue_metrics_match_unusual_names_literally(tmp_path: Path) -> None:
    longest = ("n" * 300 + "/").ljust(NAME_BYTES_MAX - 3, "q")  # too long as a namespace and a name
    names = ["/jobs", "shop/", "/", "*", "my jobs", "a;b", longest]
    async with (
        serving(tmp_path, metrics_queues=",".join(names)) as server,
        aio.Client(server.config.listen, set_as_default=False) as client,
    ):
        for name in names:
            await aio.Queue(name, client=client).put(1)
        assert {each.name: each.items for each in server.observe().queues()} == dict.fromkeys(names, 1)
