"""Full disks: replicas wait for free space, lose nothing, and resume."""

import asyncio
import errno
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

import pytest
from msgspec.structs import replace

from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code, RequestImpossible
from raftcoord.raft import applier
from raftcoord.raft.engine import RaftEngine
from raftcoord.runtime import Runtime
from raftcoord.server.replica import STOP_TIMEOUT_S, ReplicaServer
from raftcoord.server.runner import run_replica
from raftcoord.storage.errors import FatalError
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.engine_cluster import Cluster, Member, cluster
from tests.support.manual_replica import Values
from tests.support.server_harness import NAME, RawClient, make_config

_T = TypeVar("_T")


class Bag(Values):
    """Values that can be cleared. `begun` records their count at the start of each snapshot."""

    def __init__(self) -> None:
        super().__init__()
        self.begun: list[int] = []

    def apply_entry(self, payload: bytes) -> int:
        if payload == b"delete all":
            self.applied.clear()
            return 0
        return super().apply_entry(payload)

    def begin_snapshot(self) -> Iterator[bytes]:
        self.begun.append(len(self.applied))
        return super().begin_snapshot()


async def restarted(member: Member, bag: Bag) -> RaftEngine:
    """Restart a member with a low snapshot threshold."""
    await member.engine.stop()
    member.config = replace(member.config, snapshot_log_bytes=5000, trailing_log_bytes=0)
    member.engine = RaftEngine(member.config, Runtime(disk=member.disk), bag)
    member.user = type(member.user)(member.engine)
    await member.user.start()
    return member.engine


async def test_restart_on_full_disk_replays_deletes_before_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise every start would fail during replay, at a point where the state does not fit on the disk."""
    monkeypatch.setattr(applier, "SLICE_S", -1)
    async with cluster("a") as one:
        member = one["a"]
        await one.write(*(b"%d" % number + b"." * 1000 for number in range(40)))
        await one.write(b"delete all", b"one more")
        bag = Bag()
        member.disk.capacity_bytes = sum(map(len, member.disk.contents().values())) + 5000
        engine = await restarted(member, bag)
        await until(lambda: bag.begun)
        assert max(bag.begun) <= 2
        await until(lambda: engine.status().snapshot_index > 40)
        await one.write(b"after")
        assert not member.user.failures


async def test_synced_mark_uses_reserve_on_full_copy_on_write_disk() -> None:
    async with cluster("a") as one:
        await one.write(b"first")
        await let_pass(1)
        await one.write(b"not marked yet")
        disk = one["a"].disk
        disk.is_copy_on_write, disk.capacity_bytes = True, sum(map(len, disk.contents().values()))
        await let_pass(1)
        assert disk.full_count
        assert not one["a"].user.failures
        await one.write(b"after")


async def test_snapshot_space_reserve_grows_with_store() -> None:
    async with cluster("a", trailing_log_bytes=0) as one:
        engine = (await one.leader()).engine
        for number in range(4):
            await one.write(*(b"%d" % number + b"." * 1000 for _ in range(100)))
            needed_bytes = 100_000 * (number + 1)  # nothing is ever deleted
            await let_pass(1)
            assert engine._recovered.reserves.snapshot.size_bytes >= needed_bytes
            await engine.snapshot()
            assert engine._recovered.store.latest is not None
            assert engine._recovered.store.latest.size_bytes >= needed_bytes


class StallingDisk(FaultyDisk):
    """A disk whose next threaded operation blocks until `resume` is set, if `stalls` is true."""

    def __init__(self) -> None:
        super().__init__()
        self.stalls, self.resume = False, asyncio.Event()

    async def run(self, function: Callable[[], _T], *, is_urgent: bool = False) -> _T:
        if self.stalls:
            self.stalls = False
            await self.resume.wait()
        return await super().run(function, is_urgent=is_urgent)


class Process:
    """Runs the equivalent of `raftcoord serve` on a disk that can fill up.

    Attributes:
        made: the replicas that it tried to start, in order.
        started: the replicas that started successfully.
    """

    def __init__(self, directory: Path, capacity_bytes: int | None = None) -> None:
        self.disk = StallingDisk()
        self.disk.capacity_bytes = capacity_bytes
        self.made: list[ReplicaServer] = []
        self.started: list[ReplicaServer] = []
        self._config = make_config(directory, segment_bytes=64 * 1024)
        self._stopping = asyncio.Event()
        self._running = asyncio.ensure_future(run_replica(self._make, self.started.append, self._stopping))

    def _make(self) -> ReplicaServer:
        self.made.append(ReplicaServer(self._config, Runtime(clock=LoopClock(), disk=self.disk)))
        return self.made[-1]

    async def serves(self, count: int) -> ReplicaServer:
        """Wait until `count` replicas have started and the last is serving clients."""
        await until(lambda: len(self.started) == count and self.started[-1].frontend.is_serving)
        return self.started[-1]

    @property
    def is_running(self) -> bool:
        return not self._running.done()

    async def stop(self) -> None:
        self._stopping.set()
        assert await asyncio.wait_for(self._running, 2 * STOP_TIMEOUT_S) is None

    async def ends(self) -> BaseException | None:
        """Wait until the process exits on its own, and return its error."""
        return await asyncio.wait_for(self._running, 60)


async def test_full_disk_pauses_replica_until_space_is_freed_without_data_loss(tmp_path: Path) -> None:
    process = Process(tmp_path)
    disk, made = process.disk, process.made
    client = await RawClient.with_session(await process.serves(1))
    assert (await client.ask([1, 0, variable.Set(NAME, b"kept")]))[1] == Code.OK
    disk.fail_with(errno.ENOSPC, kind="sync")
    disk.capacity_bytes = 0
    client.send([2, 1, variable.Set(b"other", b"unknown")])
    assert await client.rest() == [[0, Code.NOT_LEADER, None]]
    await let_pass(20)
    tries = len(made)  # its reserve may allow one more start
    await let_pass(60)
    assert len(made) == tries <= 2

    observer = await RawClient.observer(made[-1])
    _, code, status = await observer.ask([-1, "status"])
    assert (code, status["disk_has_room"], status["ready"]) == (Code.OK, False, False)
    assert "No space left on device" in status["problem"]
    assert status["missing"] == []
    assert made[-1].observe().is_waiting_for_space

    disk.capacity_bytes = None
    again = await RawClient.with_session(await process.serves(2), session=client.session)
    assert (await again.ask([3, 1, variable.Get(NAME)]))[2][0] == b"kept"
    await process.stop()


@pytest.mark.parametrize("stops", [False, True])
async def test_full_disk_restart_waits_for_stalled_disk_operation(tmp_path: Path, stops: bool) -> None:
    process = Process(tmp_path)
    disk, made = process.disk, process.made
    client = await RawClient.with_session(await process.serves(1))
    await let_pass(5)  # its reserves are allocated
    disk.stalls = True
    snapshot = asyncio.ensure_future(made[0]._engine.snapshot())
    await until(lambda: not disk.stalls)
    disk.fail_with(errno.ENOSPC, kind="sync")
    client.send([1, 0, variable.Set(NAME, b"unknown")])
    await client.rest()
    await let_pass(10 * STOP_TIMEOUT_S)
    assert (len(made), process.is_running) == (1, True)
    if not stops:
        disk.resume.set()
        await process.serves(2)
    await process.stop()
    disk.resume.set()
    with pytest.raises(FatalError, match="no snapshot was written"):
        await snapshot


async def test_startup_on_full_disk_waits_for_free_space(tmp_path: Path) -> None:
    process = Process(tmp_path, capacity_bytes=0)
    await let_pass(20)
    assert (len(process.made), len(process.started)) == (1, 0)
    observer = await RawClient.observer(process.made[0])
    assert "No space left" in (await observer.ask([-1, "status"]))[2]["problem"]
    process.disk.capacity_bytes = None
    await process.serves(1)
    await process.stop()


async def test_replica_waiting_for_disk_space_can_be_stopped(tmp_path: Path) -> None:
    process = Process(tmp_path, capacity_bytes=0)
    await let_pass(5)
    await process.stop()


@pytest.mark.parametrize("number", [errno.EIO, errno.EROFS])
async def test_disk_error_other_than_enospc_exits_process(tmp_path: Path, number: int) -> None:
    process = Process(tmp_path)
    client = await RawClient.with_session(await process.serves(1))
    process.disk.fail_with(number, kind="sync")
    client.send([1, 0, variable.Set(NAME, b"unknown")])
    error = await process.ends()
    assert isinstance(error, FatalError)
    assert len(process.made) == 1


async def test_replica_waits_for_space_each_time_the_disk_fills(tmp_path: Path) -> None:
    process = Process(tmp_path)
    for _ in range(2):
        count = len(process.started) or 1
        client = await RawClient.with_session(await process.serves(count))
        process.disk.fail_with(errno.ENOSPC, kind="sync")
        process.disk.capacity_bytes = 0
        client.send([1, 0, variable.Set(NAME, b"unknown")])
        await client.rest()
        await let_pass(20)
        assert process.made[-1].observe().is_waiting_for_space
        process.disk.capacity_bytes = None
        assert not (await process.serves(count + 1)).observe().is_waiting_for_space
    await process.stop()


async def fail_snapshot(member: Member) -> None:
    """Request a snapshot while the disk is too full for it, then free the space."""

    def refuse(kind: str, path: str) -> None:
        if kind == "pwrite" and path.startswith("/data/snapshots/"):
            raise OSError(errno.ENOSPC, "No space left on device")

    member.disk.on_operation = refuse
    with pytest.raises(RequestImpossible, match="No space left"):
        await member.engine.snapshot()
    assert not member.engine.has_room
    member.disk.on_operation = None
    await until(lambda: member.engine.has_room)


async def test_snapshot_request_fails_each_time_the_disk_is_full_and_only_then(one: Cluster) -> None:
    engine = one["a"].engine
    for _ in range(2):
        await one.write(b"value")
        before = engine.status().snapshot_index
        await fail_snapshot(one["a"])
        assert engine.status().snapshot_index == before
        assert await engine.snapshot() > before


async def test_snapshot_from_leader_ends_error_of_earlier_full_disk() -> None:
    async with cluster(trailing_log_bytes=0) as members:
        leader, (follower, _) = await members.leader(), await members.followers()
        await members.write(b"value")
        await members.agree()
        await fail_snapshot(follower)
        leader.network.unreachable, follower.network.unreachable = {follower.address}, {leader.address}
        follower.engine._transport.close_links("partition")
        await members.write(b"missed", b"compacted")
        index = await leader.engine.snapshot()
        leader.network.unreachable, follower.network.unreachable = set(), set()
        await members.agree()
        assert await follower.engine.snapshot() == index
