"""A store that is over quota rejects only new data, and recovers automatically once space is freed."""

import gc
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

from raftcoord.machine import Machine
from raftcoord.machine.sizes import DEADLINE_BYTES
from raftcoord.objects.barrier import operations as barrier
from raftcoord.objects.event import operations as event
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.latch import operations as latch
from raftcoord.objects.limit import operations as limit
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.topic.state import TOPIC_OVERHEAD_BYTES
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code, RequestImpossible
from raftcoord.protocol.quota import QuotaState, fullness_of
from raftcoord.protocol.requests import Command
from raftcoord.protocol.versions import THIS_RELEASE, Release
from raftcoord.raft.interface import PeerStatus
from raftcoord.runtime import Runtime
from raftcoord.server.health.reports import Report
from raftcoord.server.leader.bootstrap import Bootstrapper
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.machine_harness import Harness, by_leader, entry
from tests.support.server_harness import NAME, RawClient, make_config, serving

pytestmark = pytest.mark.slow

LIMIT_BYTES = 30_000
VALUE = b"v" * 1000


class Caller:
    """Sends commands sequentially."""

    def __init__(self, client: RawClient) -> None:
        self._client, self.sequence = client, 0

    async def call(self, operation: Any) -> Any:
        self.sequence += 1
        return await self.repeat(self.sequence, operation)

    async def repeat(self, sequence: int, operation: Any) -> Any:
        _, code, payload = await self._client.ask([sequence, max(0, sequence - 2), operation])
        return code, payload


async def test_store_over_quota_rejects_writes_until_data_is_deleted(tmp_path: Path) -> None:
    async with serving(tmp_path, limits={"store_bytes_max": LIMIT_BYTES}) as server:
        caller = Caller(await RawClient.with_session(server))
        assert await caller.call(queue.Put(b"q", [b"item"])) == (Code.OK, 1)
        names = [b"%d" % number for number in range(100)]
        for count, name in enumerate(names):  # noqa: B007
            code, revision = await caller.call(variable.Set(name, VALUE))
            if code != Code.OK:
                break
            last = revision
        assert code == Code.STORE_FULL
        assert 15 <= count <= 30
        assert server.status()["fullness"] == "full"

        taken = caller.sequence - 1, variable.Set(names[count - 1], VALUE)
        assert await caller.repeat(*taken) == (Code.OK, last)  # a retry gets the stored result
        assert (await caller.call(variable.Get(names[0])))[0] == Code.OK
        assert (await caller.call(queue.Get(b"q", 1))) == (Code.OK, [b"item"])
        code, grant = await caller.call(lock.Acquire([b"l"]))
        assert code == Code.OK
        assert (await caller.call(lock.Release(grant[0])))[0] == Code.OK
        assert (await RawClient.with_session(server, nonce=b"m" * 16)).session

        assert (await caller.call(variable.Delete(names[0]))) == (Code.OK, True)
        assert (await caller.call(variable.Set(b"x", VALUE)))[0] == Code.STORE_FULL  # no flapping
        for name in names[1:6]:
            await caller.call(variable.Delete(name))
        await until(lambda: server.status()["fullness"] == "has_room")
        assert (await caller.call(variable.Set(b"x", VALUE)))[0] == Code.OK


async def test_store_rejects_writes_each_time_that_it_reaches_its_quota(tmp_path: Path) -> None:
    async with serving(tmp_path, limits={"store_bytes_max": 1_000_000}) as server:
        caller = Caller(await RawClient.with_session(server))
        for _ in range(2):
            for percent in (99, 99, 100):
                assert (await caller.call(variable.Set(NAME, b"v" * percent * 10_000)))[0] == Code.OK
            assert (await caller.call(variable.Set(b"x", VALUE)))[0] == Code.STORE_FULL
            await caller.call(variable.Delete(NAME))
            await until(lambda: server.status()["fullness"] == "has_room")


async def test_full_disk_on_quorum_marks_store_full(server: ReplicaServer) -> None:
    caller = Caller(await RawClient.with_session(server))
    reserves = server._engine._recovered.reserves
    for _ in range(2):
        await until(lambda: reserves.is_at_rest)  # a refill in progress would report free space
        reserves.on_disk_full(OSError("no room"))
        reserves._retry_at = float("inf")
        await until(lambda: server.status()["fullness"] == "full")
        assert (await caller.call(variable.Set(b"x", VALUE)))[0] == Code.STORE_FULL
        reserves._retry_at = 0.0
        await until(lambda: server.status()["fullness"] == "has_room")
        assert (await caller.call(variable.Set(b"x", VALUE)))[0] == Code.OK


@pytest.mark.parametrize(
    ("percent", "before", "now"),
    [
        (99, QuotaState.HAS_ROOM, QuotaState.HAS_ROOM),
        (100, QuotaState.HAS_ROOM, QuotaState.FULL),
        (90, QuotaState.FULL, QuotaState.FULL),
        (89, QuotaState.FULL, QuotaState.HAS_ROOM),
        (124, QuotaState.FULL, QuotaState.FULL),
        (125, QuotaState.FULL, QuotaState.OVERFULL),
        (125, QuotaState.HAS_ROOM, QuotaState.OVERFULL),
        (110, QuotaState.OVERFULL, QuotaState.OVERFULL),
        (109, QuotaState.OVERFULL, QuotaState.FULL),
        (10, QuotaState.OVERFULL, QuotaState.HAS_ROOM),
    ],
)
def test_quota_state_has_hysteresis(percent: int, before: QuotaState, now: QuotaState) -> None:
    assert fullness_of(percent * 10, 1000, before) is now
    assert fullness_of(percent * 10, 0, before) is QuotaState.HAS_ROOM


FULL, HAS_SPACE = (msgspec.msgpack.encode(Report(has_room=has_room)) for has_room in (False, True))


@contextmanager
def fake_disk_reports(server: ReplicaServer) -> Iterator[Callable[[dict[str, bytes]], bool]]:
    """Add two voters and two learners to a leader, and yield a function that reports their disk states.

    The function returns whether the leader then considers a quorum to have free space.
    """
    capacity, engine = server.frontend.quota, server._engine
    peers = [PeerStatus(name, "", True, id=name) for name in ("r2", "r3")]
    peers += [PeerStatus(name, "", True, id=name, standing="learner") for name in ("l1", "l2")]
    status = msgspec.structs.replace(engine.status(), peers=tuple(peers))
    engine.status = lambda: status

    def report_disks(reports: dict[str, bytes]) -> bool:
        engine.reports = lambda: {"r1": HAS_SPACE, **reports}
        capacity._check_disks()
        return capacity._disks_have_room

    try:
        yield report_disks
    finally:
        del engine.status, engine.reports


async def test_disk_full_quorum_counts_stopped_voters_but_not_learners(
    server: ReplicaServer,
) -> None:
    with fake_disk_reports(server) as report_disks:
        assert report_disks({"r2": FULL, "l1": FULL, "l2": FULL})
        assert not report_disks({"r2": FULL, "r3": FULL})
        assert not report_disks({"r3": FULL})  # r2 has used up its reserve and stopped
        assert report_disks({"r2": HAS_SPACE, "r3": FULL})


async def test_new_leader_keeps_store_full_until_quorum_reports_free_disk(tmp_path: Path) -> None:
    async with serving(tmp_path, limits={"store_bytes_max": LIMIT_BYTES}) as server:
        with fake_disk_reports(server) as report_disks:
            server.frontend.quota.promote()
            assert report_disks({})  # missing reports do not change the previous state
            caller = Caller(await RawClient.with_session(server))
            while (await caller.call(variable.Set(b"%d" % caller.sequence, VALUE)))[0] == Code.OK:
                pass
            server.frontend.quota.promote()
            assert not report_disks({})
            assert not report_disks({"r2": FULL})
            assert report_disks({"r2": HAS_SPACE})  # r3 may be down


async def test_smallest_voter_store_limit_applies_and_status_names_voter(tmp_path: Path) -> None:
    async with serving(tmp_path, limits={"store_bytes_max": 10 * LIMIT_BYTES}) as server:
        reports = {"r2": Report(store_bytes_max=LIMIT_BYTES), "r3": Report(), "l1": Report(store_bytes_max=1)}
        with fake_disk_reports(server) as report_disks:
            report_disks({name: msgspec.msgpack.encode(report) for name, report in reports.items()})
            capacity = server.frontend.quota
            capacity.promote()
            caller = Caller(await RawClient.with_session(server))
            while (await caller.call(variable.Set(b"%d" % caller.sequence, VALUE)))[0] == Code.OK:
                pass
            assert server.status()["store_bytes"] < 2 * LIMIT_BYTES
            assert server.status()["store_bytes_max"] == LIMIT_BYTES
            assert server.status()["store_limit_of"] == ["r2"]
            report_disks({})  # r2 is down, but must hold the whole store when it returns
            capacity._update_limit()
            assert server.status()["store_limit_of"] == ["r2"]


async def test_store_limit_of_down_voter_survives_leader_change(tmp_path: Path) -> None:
    async with serving(tmp_path, limits={"store_bytes_max": 10 * LIMIT_BYTES}) as server:
        with fake_disk_reports(server) as report_disks:
            report_disks({"r2": msgspec.msgpack.encode(Report(store_bytes_max=LIMIT_BYTES)), "r3": HAS_SPACE})
            await until(lambda: server._machine.store_limit == LIMIT_BYTES)
            capacity = server.frontend.quota
            capacity._voter_reports.clear()  # as after a leader change
            report_disks({"r3": HAS_SPACE})
            capacity._update_limit()
            assert server.status()["store_bytes_max"] == LIMIT_BYTES


@pytest.mark.parametrize("release", [Release("0.1.0", ("0.1.0",)), THIS_RELEASE])
async def test_detected_store_limit_is_enforced_only_in_newly_bootstrapped_cluster(
    tmp_path: Path, release: Release
) -> None:
    machine, runtime = Machine(KINDS, release), Runtime(clock=LoopClock())
    server = ReplicaServer(make_config(tmp_path), runtime, machine, store_bytes_fit=(LIMIT_BYTES, 2**30))
    await server.start()
    await until(lambda: server.frontend.is_serving and server.status()["ready"])
    limit_bytes = LIMIT_BYTES if release is THIS_RELEASE else 2**30
    await until(lambda: server.status()["store_bytes_max"] == limit_bytes)
    caller = Caller(await RawClient.with_session(server))
    await caller.call(variable.Set(NAME, b"v" * LIMIT_BYTES))
    await let_pass(3)
    is_full = (await caller.call(variable.Set(b"x", VALUE)))[0] == Code.STORE_FULL
    assert is_full is (release is THIS_RELEASE)
    await server.stop()


async def test_version_upgrade_does_not_enforce_detected_store_limit(tmp_path: Path) -> None:
    runtime = Runtime(clock=LoopClock())
    server = ReplicaServer(make_config(tmp_path), runtime, store_bytes_fit=(LIMIT_BYTES, 2**30))
    with mock.patch.object(Bootstrapper, "_common_version", return_value=1):
        await server.start()
        await until(lambda: server.frontend.is_serving)
    caller = Caller(await RawClient.with_session(server))
    assert (await caller.call(variable.Set(NAME, b"v" * LIMIT_BYTES)))[0] == Code.OK
    assert (await server.frontend.admin.requests["upgrade"](False))["after"] == THIS_RELEASE.max_version
    await until(lambda: server._machine.store_limit == 2**30)
    assert (await caller.call(variable.Set(b"x", VALUE)))[0] == Code.OK
    await server.stop()


async def test_upgrade_proceeds_and_reports_that_ttl_overhead_fills_the_store(tmp_path: Path) -> None:
    config = make_config(tmp_path, limits={"store_bytes_max": LIMIT_BYTES})
    server = ReplicaServer(config, Runtime(clock=LoopClock()))
    with mock.patch.object(Bootstrapper, "_common_version", return_value=3):
        await server.start()
        await until(lambda: server.frontend.is_serving)
    caller, upgrade = Caller(await RawClient.with_session(server)), server.frontend.admin.requests["upgrade"]
    writes = [variable.Set(b"%d" % number, b"v", ttl_ms=10**9) for number in range(70)]
    for write in writes:
        assert (await caller.call(write))[0] == Code.OK
    for check in (True, False):
        assert await upgrade(check) == {"before": 3, "after": THIS_RELEASE.max_version, "fills_store": True}
    assert "fills_store" not in await upgrade(False)
    caller = Caller(await RawClient.with_session(server, nonce=b"m" * 16))  # the first has an unread notice
    assert (await caller.call(variable.Set(b"new", b"v")))[0] == Code.STORE_FULL
    for write in writes[30:]:
        assert (await caller.call(variable.Delete(write.name)))[0] == Code.OK
    assert (await caller.call(writes[30]))[0] == Code.OK
    assert [(await caller.call(write))[0] for write in writes[31:]][-1] == Code.STORE_FULL
    await server.stop()


async def test_prefix_quota_waits_for_the_upgrade_and_counts_older_data(tmp_path: Path) -> None:
    server = ReplicaServer(make_config(tmp_path), Runtime(clock=LoopClock()))
    with mock.patch.object(Bootstrapper, "_common_version", return_value=5):
        await server.start()
        await until(lambda: server.frontend.is_serving)
    caller, requests = Caller(await RawClient.with_session(server)), server.frontend.admin.requests
    write = variable.Set(b"\xa3a/x", VALUE)
    assert (await caller.call(write))[0] == Code.OK
    with pytest.raises(RequestImpossible, match="need cluster version 6"):
        await requests["quota_set"]("a/", 100)
    await requests["upgrade"](False)
    await requests["quota_set"]("a/", 100)
    caller = Caller(await RawClient.with_session(server, nonce=b"m" * 16))  # the first has an unread notice
    assert (await caller.call(write))[0] == Code.STORE_FULL
    await server.stop()


def newest_version() -> Harness:
    harness = Harness()
    harness.apply(by_leader(RaiseVersion(THIS_RELEASE.max_version, THIS_RELEASE.name)))
    return harness


CREATE: dict[str, Callable[[bytes], Any]] = {
    "variable": lambda name: variable.Set(name, b"v"),
    "variable with a TTL": lambda name: variable.Set(name, b"v", ttl_ms=10**9),
    "queue": lambda name: queue.Put(name, [b"v"]),
    "topic": lambda name: topic.Publish(name, 10, 1000, 0, [b"v"]),
    "awaited topic": lambda name: topic.Read(name, 0, 1, wait=True),
    "lock": lambda name: lock.Acquire([name]),
    "ten locks": lambda name: lock.Acquire([name + b"%d" % number for number in range(10)], 10),
    "semaphore": lambda name: semaphore.Acquire(name, 2),
    "event": event.Set,
    "latch": lambda name: latch.CountDown(name, 3, 1),
    "barrier": barrier.Break,
    "rate limit": lambda name: limit.Take(name, 10, 10**6, 1, 0),
}


@pytest.mark.parametrize("kind", CREATE)
def test_quota_usage_approximates_memory_of_small_objects(kind: str) -> None:
    harness = newest_version()
    session = harness.open().session
    writes = (CREATE[kind](b"results/%012d" % number) for number in range(5000))
    batch = entry(0, *(Command(session, number + 1, number, write) for number, write in enumerate(writes)))
    gc.collect()  # empties CPython's free lists: tracemalloc misses an object that is reused from one
    tracemalloc.start()
    try:
        harness.machine.apply_entry(batch)
        harness.machine.apply(0, [])  # frees the results
        gc.collect()
        memory_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (0.8 if "TTL" in kind else 2 / 3) < harness.machine.quota_used_bytes / memory_bytes < 1.2


@pytest.mark.parametrize(
    "write",
    [variable.Set(NAME, b"v", ttl_ms=1000), queue.Put(NAME, [b"v"], delay_ms=1000)],
    ids=["TTL", "delay"],
)
def test_deadline_overhead_counts_toward_quota_until_expiry(write: Any) -> None:
    harness = newest_version()
    harness.open().send(write)
    before_bytes = harness.machine.quota_used_bytes - harness.machine.store_bytes
    harness.let_pass(1000)
    assert harness.machine.quota_used_bytes - harness.machine.store_bytes == before_bytes - DEADLINE_BYTES


def test_topic_overhead_counts_toward_quota_only_after_publish() -> None:
    harness = newest_version()
    client = harness.open()

    def overhead_bytes() -> int:
        return harness.machine.quota_used_bytes - harness.machine.store_bytes

    for name in b"a", b"b":
        client.send(CREATE["awaited topic"](name))
    assert overhead_bytes() == 0, "read-only clients must not use up the store quota"
    for _ in range(2):
        client.send(CREATE["topic"](b"a"))
    assert overhead_bytes() == TOPIC_OVERHEAD_BYTES
    assert harness.machine.quota_used_bytes_at(3) == harness.machine.store_bytes
    harness.restore()
    assert overhead_bytes() == TOPIC_OVERHEAD_BYTES
    for name in b"a", b"b":
        client.send(topic.Delete(name))
    assert overhead_bytes() == 0


async def test_detected_limit_below_existing_store_size_only_warns(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(tmp_path) as server:
        caller = Caller(await RawClient.with_session(server))
        assert (await caller.call(variable.Set(NAME, b"v" * LIMIT_BYTES)))[0] == Code.OK
    again = ReplicaServer(server.config, Runtime(clock=LoopClock()), store_bytes_fit=(LIMIT_BYTES, 2**30))
    await again.start()
    await until(lambda: again.status()["store_outgrown"] == {"r1": LIMIT_BYTES})
    caller = Caller(await RawClient.with_session(again))
    assert (await caller.call(variable.Set(b"x", VALUE)))[0] == Code.OK
    assert again.status()["store_bytes_max"] == 2**30
    await again.stop()
    warnings = [text for text in caplog.messages if text.startswith("store_outgrew_machine")]
    assert [text.split(" store_bytes")[0] for text in warnings] == [
        f"store_outgrew_machine replica=r1 fits_bytes={LIMIT_BYTES}"
    ]


async def test_store_usage_warning_is_logged_at_80_and_90_percent(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def warned() -> list[int]:
        texts = [record.getMessage() for record in caplog.records]
        return [int(text.split("=")[1].split()[0]) for text in texts if text.startswith("store_filling")]

    async with serving(tmp_path, limits={"store_bytes_max": 1_000_000}) as server:
        caller = Caller(await RawClient.with_session(server))

        async def fill(percent: int) -> None:
            assert (await caller.call(variable.Set(NAME, b"v" * percent * 10_000)))[0] == Code.OK

        for percent, steps in ((75, []), (82, [80]), (84, [80]), (92, [80, 90]), (50, [80, 90])):
            await fill(percent)
            assert [10 * (seen // 10) for seen in warned()] == steps
        await fill(95)  # the store fills up again
        assert len(warned()) == 3
