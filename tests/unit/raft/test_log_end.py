"""A replica keeps its identity only if intact data proves where its log ended."""

import asyncio
import errno
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from raftcoord.backup.offline_reader import open_offline_replica
from raftcoord.members.membership import add_member
from raftcoord.raft.mark_writer import MarkWriter
from raftcoord.runtime import RealDisk
from raftcoord.storage.errors import DurableMark, FatalError
from raftcoord.storage.journal.batch_format import MAGIC
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.synced_mark import SyncedBatch, SyncedMark
from raftcoord.storage.metadata_file import read_fields, write_fields
from raftcoord.storage.vote_floor import VoteFloor
from raftcoord.testing.world.faulty_disk import FaultyDisk
from simulator.faults.bit_rot import stored_batches
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.engine_cluster import Cluster, Member, cluster
from tests.support.rejoin_helpers import restart_to_rejoin, settled

VOTE_FLOOR, SYNCED = "/data/promise", "/data/synced"


def change_files(member: Member, changes: dict[str, bytes | None]) -> None:
    """Replace files of a stopped replica. None removes a file."""
    files = member.disk.contents() | changes
    member.disk.put({path: data for path, data in files.items() if data is not None})


def locate(member: Member, value: bytes) -> tuple[str, bytes, int]:
    """Return the path and contents of the segment that holds a value, and the value's offset."""
    files = member.disk.contents()
    path = next(path for path in files if path.startswith("/data/journal/") and value in files[path])
    return path, files[path], files[path].index(value)


def lose_tail(member: Member, value: bytes = b"early", *, inside_batch: bool = False) -> None:
    path, data, at = locate(member, value)
    cut = at + -at % 512 if inside_batch else data.rindex(MAGIC, 0, at)
    change_files(member, {path: data[:cut].ljust(len(data), b"\0")})


def flip(member: Member, value: bytes = b"early") -> None:
    path, data, at = locate(member, value)
    change_files(member, {path: data[:at] + b"?" + data[at + 1 :]})


def zero_segment(member: Member) -> None:
    path, data, _ = locate(member, b"acknowledged")
    change_files(member, {path: bytes(len(data))})


def lose_tail_and_mark(member: Member) -> None:
    lose_tail(member)
    change_files(member, {SYNCED: None})


def make_unreadable(path: str, member: Member) -> None:
    member.disk.files[path].lost.add(0)


async def acknowledge_on_two_replicas(members: Cluster) -> tuple[Member, Member, Member]:
    """Return the killed leader, the killed follower that acknowledged a write, and the killed other follower.

    The synced marks cover the value "early", but not the write.
    """
    await settled(members)
    await let_pass(1)
    await members.write(b"early" + b"." * 1000)
    await let_pass(1)
    leader, (holder, absent) = await members.leader(), await members.followers()
    await absent.kill()
    await members.write(b"acknowledged")
    await holder.kill()
    await leader.kill()
    return leader, holder, absent


async def assert_write_survives(members: Cluster, leader: Member, holder: Member, absent: Member) -> None:
    await holder.start()
    await absent.start()
    await let_pass(5)
    assert not any(member.engine.is_ready_leader for member in members.running)
    assert (
        holder.engine.status().missing[-1].endswith("raftcoord recover --data-dir DIR1 --data-dir DIR2 ...")
    )
    await leader.start()
    await until(lambda: bool(holder.user.failures) or b"acknowledged" in holder.values.applied)
    if holder.user.failures:
        await restart_to_rejoin(holder)
    await members.agree()


UNPROVEN: dict[str, Callable[[Member], None]] = {
    "tail lost from a batch boundary": lose_tail,
    "tail lost from inside a batch": partial(lose_tail, inside_batch=True),
    "newest segment zeroed": zero_segment,
    "tail and mark lost": lose_tail_and_mark,
    "mark emptied": lambda member: change_files(member, {SYNCED: b""}),
    "mark unreadable": partial(make_unreadable, SYNCED),
    "boot history unreadable": partial(make_unreadable, "/data/starts"),
    "identity unreadable": partial(make_unreadable, "/data/identity"),
    "identity missing": lambda member: change_files(member, {"/data/identity": None}),
}


@pytest.mark.parametrize("fault", UNPROVEN)
async def test_replica_with_unproven_log_end_rejoins_as_new_member(running: Cluster, fault: str) -> None:
    leader, holder, absent = await acknowledge_on_two_replicas(running)
    UNPROVEN[fault](holder)
    await assert_write_survives(running, leader, holder, absent)
    assert holder.engine.status().id != holder.name


@pytest.mark.parametrize("loss", ["nothing", "the vote floor", "the repair"])
async def test_log_repair_preserves_acknowledged_write_after_second_disk_fault(
    running: Cluster, loss: str
) -> None:
    leader, holder, absent = await acknowledge_on_two_replicas(running)
    flip(holder)
    path, corrupt, _ = locate(holder, b"acknowledged")
    await holder.start()
    await holder.kill()
    change_files(
        holder, {"nothing": {}, "the vote floor": {VOTE_FLOOR: None}, "the repair": {path: corrupt}}[loss]
    )
    await assert_write_survives(running, leader, holder, absent)
    assert holder.engine.status().id == holder.name


@pytest.mark.parametrize("path", ["/data/identity", "/data/starts"])
async def test_repaired_replica_rejoins_after_losing_metadata_file(running: Cluster, path: str) -> None:
    leader, holder, absent = await acknowledge_on_two_replicas(running)
    flip(holder)
    await holder.start()
    await holder.kill()
    change_files(holder, {path: None})
    for member in (holder, absent, leader):
        await member.start()
    if path == "/data/starts":  # only the peers notice, as with a rollback
        await restart_to_rejoin(holder)
    await running.agree()
    assert holder.engine.status().id != holder.name


async def test_unfinished_log_repair_from_older_release_is_completed(running: Cluster) -> None:
    leader, holder, absent = await acknowledge_on_two_replicas(running)
    reached = holder.engine._journal.synced.durable_mark
    lose_tail_and_mark(holder)
    write_fields(holder.disk, VOTE_FLOOR, {"reached": reached, "is_moving": True})
    write_fields(
        holder.disk, "/data/identity", read_fields(holder.disk, "/data/identity") | {"marked": False}
    )
    await assert_write_survives(running, leader, holder, absent)
    assert holder.engine.status().id == holder.name


@pytest.mark.parametrize("has_lost_tail", [False, True])
async def test_stale_repair_file_does_not_lower_vote_floor(running: Cluster, has_lost_tail: bool) -> None:
    leader, holder, absent = await acknowledge_on_two_replicas(running)
    if has_lost_tail:
        lose_tail(holder)
    write_fields(holder.disk, VOTE_FLOOR, {"reached": (1, 1, 2), "is_moving": True})
    await assert_write_survives(running, leader, holder, absent)


@pytest.mark.parametrize("reverted", [None, "/data/starts", "/data/identity"])
async def test_lost_log_tail_with_membership_changes_causes_no_split_brain(
    one: Cluster, reverted: str | None
) -> None:
    initial_member = one["a"]
    await one.write(b"early")
    await let_pass(1)
    alone = initial_member.disk.contents()
    for name in "bc":
        newcomer = await one.member(name, join=initial_member.address)
        await one.change(partial(add_member, name=name, address=newcomer.address, learner=False))
    await settled(one)
    await one.write(b"acknowledged")
    await let_pass(1)
    await initial_member.kill()
    change_files(
        initial_member,
        {path: data for path, data in alone.items() if path.endswith(".log") or path == reverted},
    )
    if reverted == "/data/starts":  # too few voters are known for a rejoin
        with pytest.raises(FatalError, match="raftcoord recover"):
            await initial_member.start()
        return
    for _ in range(2):  # it knows no other address, and must not bootstrap again after a restart either
        await initial_member.start()
        assert not initial_member.engine.status().formed
        await initial_member.kill()
    await initial_member.start()
    await until(lambda: b"acknowledged" in initial_member.values.applied)
    assert initial_member.engine.status().id != "a"


async def test_lost_log_tail_in_two_voter_cluster_fails_start() -> None:
    async with cluster("ab") as members:
        await members.write(b"early")
        await let_pass(1)
        await members["a"].kill()
        lose_tail(members["a"])
        with pytest.raises(FatalError, match="raftcoord recover"):
            await members["a"].start()


async def test_single_replica_replaces_sync_mark_on_unreadable_sector(one: Cluster) -> None:
    class Permanent(set[int]):
        writes = 0

        def discard(self, page: object) -> None:
            self.writes += 1
            assert self.writes < 20, "startup loops"

    await one.write(b"value")
    await one["a"].kill()
    one["a"].disk.files[SYNCED].lost = Permanent({0})
    await one["a"].start()
    await one.agree()


async def test_lost_log_tails_on_all_replicas_block_cluster_and_suggest_recover(running: Cluster) -> None:
    await acknowledge_on_two_replicas(running)
    for member in running.members.values():
        lose_tail(member)
        await member.start()
    await let_pass(30)
    for member in running.members.values():
        assert not member.engine.status().formed
        assert "raftcoord recover --data-dir DIR1 --data-dir DIR2 ..." in member.engine.status().missing[-1]
        await member.kill()
        with open_offline_replica(member.disk, "/data") as replica:
            assert replica.path == "/data/given_up"
            assert replica.entries
            assert "has lost its end" in replica.defects[0]


@pytest.mark.parametrize("then_rejoins", [False, True])
async def test_recover_reads_log_archived_by_log_repair(running: Cluster, then_rejoins: bool) -> None:
    _, holder, _ = await acknowledge_on_two_replicas(running)
    flip(holder, b"acknowledged")
    await holder.start()
    await holder.kill()
    if then_rejoins:
        change_files(holder, {SYNCED: None})
        await holder.start()
        await holder.kill()
    with open_offline_replica(holder.disk, "/data") as replica:
        assert replica.entries[-1][0].startswith(b"\0early")


async def test_recover_reports_repaired_log_with_missing_vote_floor(running: Cluster) -> None:
    _, holder, _ = await acknowledge_on_two_replicas(running)
    flip(holder)
    await holder.start()
    await holder.kill()
    journal = holder.engine._journal
    change_files(holder, {VOTE_FLOOR: None})
    mark = SyncedMark(holder.disk, "/data")
    mark.write(journal.synced._replace(number=journal.synced.number - 1))  # the mark usually lags
    with open_offline_replica(holder.disk, "/data") as replica:
        assert any("lost its end" in defect for defect in replica.defects)


async def test_sync_mark_lags_busy_log_by_at_most_one_second(running: Cluster) -> None:
    history: list[list[int]] = []
    members = [*running.members.values()]
    for number in range(100):
        await running.write(b"%d" % number)
        await let_pass(0.02)
        history.append([member.engine._journal.synced.number for member in members])
        for member, batch in zip(members, history[-50] if number >= 50 else (), strict=False):
            assert SyncedMark(member.disk, "/data").read().number >= batch


async def test_clean_shutdown_writes_sync_mark_for_last_batch(one: Cluster) -> None:
    await one.write(b"last")
    await one["a"].engine.stop()
    assert SyncedMark(one["a"].disk, "/data").read() == one["a"].engine._journal.synced


async def test_sync_mark_write_error_stops_replica(one: Cluster) -> None:
    def refuse(kind: str, path: str) -> None:
        if kind == "pwrite" and path.startswith(SYNCED):
            raise OSError(errno.EIO, "Input/output error")

    await one.write(b"first")
    one["a"].disk.on_operation = refuse
    await one.write(b"second")
    await until(lambda: bool(one["a"].user.failures))
    assert f"writing to {SYNCED}" in str(one["a"].user.failures[0])


async def test_sync_mark_write_is_not_blocked_by_slow_disk_work(tmp_path: Path) -> None:
    disk, is_released = RealDisk(), threading.Event()
    journal = Journal.open(disk=disk, directory=str(tmp_path), segment_bytes=8192, snapshot=None)
    writer = MarkWriter(disk, LoopClock(), str(tmp_path), journal, asyncio.ensure_future)
    journal.add(b"value", 1, 1)
    journal.sync()
    slow_work = asyncio.ensure_future(disk.run(partial(is_released.wait, 30)))
    await asyncio.sleep(0)
    await writer.write()
    assert not slow_work.done()
    is_released.set()
    await slow_work
    assert SyncedMark(disk, str(tmp_path)).read() == journal.synced
    journal.close()


def test_torn_sync_mark_reads_as_old_or_new_value() -> None:
    disk, versions = FaultyDisk(), []
    disk.make_directory("/data")
    marks = [SyncedBatch(number, DurableMark(number, number, number)) for number in (1, 2)]
    for mark in marks:
        SyncedMark(disk, "/data").write(mark)
        versions.append(disk.contents()[SYNCED])
    old, new = versions
    for cut in range(len(new)):
        disk.put({SYNCED: new[:cut] + old[cut:]})
        assert SyncedMark(disk, "/data").read(is_required=True) in marks


def archived(member: Member, directory: str) -> dict[str, bytes]:
    """Return the files in an archive of the data directory."""
    files = member.disk.contents()
    return {path: data for path, data in files.items() if path.startswith(f"/data/{directory}/")}


def corrupt_first_batch(member: Member) -> None:
    """Flip a bit in the body of the journal's first batch."""
    batch = stored_batches(member.disk)[0]
    data = bytearray(member.disk.contents()[batch.path])
    data[batch.end - 8] ^= 1
    change_files(member, {batch.path: bytes(data)})


SECOND_FAULTS: dict[str, Callable[[Member], None]] = {
    "bit flip": corrupt_first_batch,
    "vote floor lost": lambda member: change_files(member, {VOTE_FLOOR: None}),
}


@pytest.mark.parametrize("fault", SECOND_FAULTS)
async def test_second_log_repair_before_catch_up_keeps_first_archive(running: Cluster, fault: str) -> None:
    """Without the leader, the archive holds the only copy of an acknowledged write."""
    leader, holder, absent = await acknowledge_on_two_replicas(running)
    flip(holder)
    await holder.start()
    await holder.kill()
    first = archived(holder, "damaged")
    SECOND_FAULTS[fault](holder)
    await holder.start()
    await holder.kill()
    assert archived(holder, "damaged").keys() > first.keys()
    with open_offline_replica(holder.disk, "/data") as replica:
        assert b"\0acknowledged" in [command for run in replica.runs for command, _, _ in run]
    await assert_write_survives(running, leader, holder, absent)


async def test_second_log_repair_after_catch_up_replaces_archive_and_vote_floor(running: Cluster) -> None:
    await let_pass(2)
    victim, older = (await running.followers())[0], {}
    for value in (b"first", b"second"):
        await running.write(value)
        await running.agree()
        await victim.kill()
        reached = victim.engine._journal.synced.durable_mark
        flip(victim, value)
        await victim.start()
        assert DurableMark(*read_fields(victim.disk, VOTE_FLOOR)["reached"]) == reached
        archive = archived(victim, "damaged")
        assert archive
        assert archive.keys().isdisjoint(older)
        older = archive
        await until(lambda: VOTE_FLOOR not in victim.disk.files)


def test_vote_floor_only_rises_and_ends_exactly_at_its_entry() -> None:
    disk = FaultyDisk()
    disk.make_directory("/data")
    for reached, expected in [((3, 2, 9), (3, 2, 9)), ((4, 1, 20), (4, 2, 9)), ((3, 3, 2), (4, 3, 2))]:
        assert VoteFloor(disk, "/data").raise_to(DurableMark(*reached)) == expected
    journal = Journal.open(disk=disk, directory="/data", segment_bytes=8192, snapshot=None)
    for index in (1, 2):
        assert VoteFloor(disk, "/data").last_entry == (3, 2)
        journal.add(b"value", index, 3)
        journal.sync()
        VoteFloor(disk, "/data").clear_if_caught_up(journal)
    assert VOTE_FLOOR not in disk.files


@pytest.mark.parametrize("path", ["/data/identity", "/data/starts"])
async def test_second_disk_fault_before_admission_keeps_rejoin_archive(running: Cluster, path: str) -> None:
    """Another rejoin would replace the archive, which `recover` may need, with an empty log."""
    _, holder, _ = await acknowledge_on_two_replicas(running)
    make_unreadable(path, holder)
    await holder.start()
    await holder.kill()
    archive = archived(holder, "given_up")
    assert any(b"acknowledged" in data for data in archive.values())
    make_unreadable(path, holder)
    with pytest.raises(FatalError, match="raftcoord recover"):
        await holder.start()
    assert archived(holder, "given_up") == archive
