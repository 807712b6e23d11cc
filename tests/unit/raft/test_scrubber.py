"""The scrubber finds corruption on a running replica's disk and rewrites the data from memory."""

import asyncio
import contextlib
import errno
import random
from functools import partial
from pathlib import Path

import pytest

from raftcoord.members.membership import add_member
from raftcoord.peers.messages import SNAPSHOT_REFUSED
from raftcoord.raft import scrubber
from raftcoord.raft.scrubber import REWRITE_RETRY_S
from raftcoord.runtime import RealDisk
from raftcoord.storage.errors import DurableMark
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.segment import CHECKED_BYTES, check_segment, segment_name
from raftcoord.testing.world.faulty_disk import FaultyDisk
from simulator.faults.bit_rot import BitFlip, find_bit_flip
from tests.support.autojump_loop import let_pass, until
from tests.support.engine_cluster import Member, cluster

EVERY_S = 1.0


def inject_bit_flip(member: Member, what: str, seed: int) -> BitFlip:
    rot = find_bit_flip(member.disk, what, random.Random(seed))
    rot.inject(member.disk)
    return rot


async def rounds(member: Member, count: int) -> None:
    """Wait for `count` more scrub rounds."""
    scrubber = member.engine._scrubber
    wanted = scrubber.rounds + count
    await until(lambda: scrubber.rounds >= wanted and not scrubber._is_scrubbing)


@pytest.mark.parametrize("what", ["journal", "snapshot"])
@pytest.mark.parametrize("names", ["a", "abc"])
async def test_scrubber_rewrites_corrupt_journal_and_snapshot(what: str, names: str) -> None:
    async with cluster(names, scrub_every_s=EVERY_S) as members:
        for seed in range(2):
            await members.write(b"value %d" % seed)
            leader = await members.leader()
            await leader.engine.snapshot()
            await members.write(b"behind %d" % seed)
            rot = inject_bit_flip(leader, what, seed)
            corruptions = leader.engine._scrubber.corruptions
            await rounds(leader, 2)
            assert leader.engine._scrubber.corruptions == corruptions + 1
            assert rot.path not in leader.disk.files or not rot.is_present(leader.disk)
            await members.write(b"later %d" % seed)
            await leader.kill()  # its disk is now intact and complete
            await leader.start()
            await members.agree()


@pytest.mark.parametrize("name", ["identity", "starts", "promise", "synced"])
@pytest.mark.parametrize("is_missing", [False, True])
async def test_scrubber_rewrites_corrupt_or_missing_metadata_file(name: str, is_missing: bool) -> None:
    async with cluster("a", scrub_every_s=EVERY_S) as members:
        await members.write(b"value")
        a, path = members["a"], f"/data/{name}"
        if name == "promise":
            a.engine._recovered.vote_floor.raise_to(DurableMark(9, 9, 9999))
        await let_pass(0.7)
        before = a.disk.contents()[path]
        for data in (a.disk.files[path].current, a.disk.files[path].durable):
            data[3] ^= 1
        if is_missing:
            a.disk.remove(path)
        assert a.engine.status().disk_checked_ago_s is None
        await until(lambda: a.disk.contents().get(path) == before)
        await rounds(a, 1)
        assert a.engine._scrubber.corruptions == 1
        assert a.engine.status().disk_checked_ago_s is not None


@pytest.mark.parametrize("suffix", [".log", ".snap"])
async def test_scrubber_rewrites_missing_journal_or_snapshot_from_memory(suffix: str) -> None:
    async with cluster("a", scrub_every_s=EVERY_S) as members:
        a = members["a"]
        await let_pass(0.5)
        await members.write(b"value")
        await a.engine.snapshot()
        await members.write(b"behind")
        a.disk.remove(max(path for path in a.disk.files if path.endswith(suffix)))
        await rounds(a, 2)
        assert a.engine._scrubber.corruptions == 1
        await a.kill()
        await a.start()
        await members.agree()


@pytest.mark.parametrize("is_missing", [False, True])
async def test_scrubber_does_not_rewrite_log_into_corrupt_spare_segment(is_missing: bool) -> None:
    async with cluster("a", scrub_every_s=EVERY_S, segment_bytes=16 * 1024) as members:
        a = members["a"]
        while a.engine._journal._files._spare is None:
            await members.write(b"." * 1000)
            await let_pass(0.2)
        spare = a.engine._journal._files._spare.path
        for data in (a.disk.files[spare].current, a.disk.files[spare].durable):
            data[3] ^= 1
        if is_missing:
            a.disk.remove(spare)
        await until(lambda: a.engine._scrubber.corruptions and not a.engine._scrubber._is_scrubbing)
        await members.write(b"later")
        await a.kill()
        await a.start()
        await members.agree()


async def test_scrubber_rewrite_fails_without_space_for_new_segment() -> None:
    def refuse(kind: str, path: str) -> None:
        if kind == "pwrite" and path.endswith(".log.tmp"):
            raise OSError(errno.ENOSPC, "No space left on device")

    async with cluster("a") as members:
        await let_pass(0.5)
        await members.write(b"value")
        members["a"].disk.on_operation = refuse
        assert not await members["a"].engine._compaction.rewrite_from_memory()


async def test_scrubber_only_reports_corruption_when_healing_is_disabled(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with cluster("a", scrub_every_s=EVERY_S, heal=False) as members:
        await members.write(b"value")
        await members["a"].engine.snapshot()
        engine = members["a"].engine
        members["a"].disk.files["/data/identity"].current[3] ^= 1
        rot = inject_bit_flip(members["a"], "snapshot", 3)
        engine._receive("b", {"body": {"type": SNAPSHOT_REFUSED, "index": engine._compaction.snapshot_index}})
        await rounds(members["a"], 2)
        assert rot.is_present(members["a"].disk)
        assert engine._scrubber.corruptions >= 2
        assert rot.path in engine.status().unrepaired
    assert "snapshot_refused" in caplog.text


async def test_scrubber_leaves_intact_files_unchanged() -> None:
    async with cluster("a", scrub_every_s=EVERY_S) as members:
        await members.write(b"value")
        await members["a"].engine.snapshot()
        await members.write(b"behind")
        await let_pass(0.5)
        before = members["a"].disk.contents()
        await rounds(members["a"], 3)
        assert members["a"].disk.contents() == before
        assert members["a"].engine.status().counters["disk_checks"] >= 3
        assert members["a"].engine.status().counters["disk_damages"] == 0


async def test_leader_rewrites_corrupt_snapshot_rejected_by_follower() -> None:
    """A new member receives the data even though the leader's snapshot is corrupt."""
    async with cluster("a", trailing_log_bytes=0) as members:
        await members.write(*(b"value %d" % number for number in range(20)))
        await members["a"].engine.snapshot()
        inject_bit_flip(members["a"], "snapshot", 3)
        newcomer = await members.member("b", join=members["a"].address)
        change = partial(add_member, name="b", address=newcomer.address, learner=True)
        await members.change(change)
        await members.agree()


async def test_snapshot_rejection_triggers_exactly_one_rewrite() -> None:
    async with cluster("a") as members:
        await members.write(b"value")
        await members["a"].engine.snapshot()
        engine = members["a"].engine
        for refusals in (1, 2):
            body = {"type": SNAPSHOT_REFUSED, "index": engine._compaction.snapshot_index}
            engine._receive("b", {"body": body})
            await let_pass(2.1 * REWRITE_RETRY_S)
            assert engine._compaction.snapshots_written == 1 + refusals


async def test_snapshot_request_waits_for_scrubber_rewrite() -> None:
    """Two concurrent snapshots would abort each other and stop the replica."""
    async with cluster("a") as members:
        await members.write(*(b"value %d" % number for number in range(20)))
        engine = members["a"].engine
        for turns in range(8):
            rewrite = asyncio.create_task(engine._compaction.rewrite_from_memory())
            for _ in range(turns):
                await asyncio.sleep(0)
            await engine.snapshot()
            await rewrite
            await members.write(b"after %d turns" % turns)


def test_direct_io_read_returns_file_contents_at_any_offset(tmp_path: Path) -> None:
    data = random.Random(1).randbytes(300_001)
    path = tmp_path / "file"
    path.write_bytes(data)
    spans = [(0, 10), (0, 400_000), (4095, 2), (131_071, 140_000), (300_000, 9), (400_000, 1)]
    with contextlib.closing(RealDisk().open_direct(str(path))) as file:
        for offset, length in spans:
            assert file.pread(length, offset) == data[offset : offset + length]


async def test_scrubber_retries_rewrite_after_enospc(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubber, "EARLY_SCRUB_S", 10.0)
    async with cluster("a", scrub_every_s=1000) as members:
        a = members["a"]
        await members.write(*(b"%d" % number + b"." * 1000 for number in range(100)))
        await a.engine.snapshot()
        rot = inject_bit_flip(a, "snapshot", 3)

        def refuse(kind: str, path: str) -> None:
            if kind == "pwrite" and "write-" in path:
                raise OSError(errno.ENOSPC, "no room")

        a.disk.on_operation = refuse
        await rounds(a, 1)
        assert rot.is_present(a.disk)
        await let_pass(1)
        assert rot.path in a.engine.status().unrepaired
        a.disk.on_operation = None
        await rounds(a, 1)
        assert rot.path not in a.disk.files or not rot.is_present(a.disk)
        assert not a.engine.status().unrepaired


def test_segment_check_finds_corruption_in_bounded_steps() -> None:
    disk = FaultyDisk()
    disk.make_directory("/j")
    journal = Journal.open(disk=disk, directory="/j", segment_bytes=1 << 16, snapshot=None)
    for index in range(1, 401):
        journal.add(b"value", index, 1)
        journal.sync()
    [(number, end)] = journal.segment_ends()
    data = disk.contents()[f"/j/{segment_name(number)}"]
    steps = list(check_segment(data, number, end))
    assert sum(steps) > end / 2
    assert max(steps) < 2 * CHECKED_BYTES
    corrupt = bytearray(data)
    corrupt[end - 20] ^= 1
    with pytest.raises(ValueError, match="corrupt batch"):
        list(check_segment(bytes(corrupt), number, end))


@pytest.mark.parametrize("what", ["journal", "snapshot"])
async def test_scrubber_rewrites_second_corruption_without_restart(what: str) -> None:
    async with cluster("a", scrub_every_s=EVERY_S) as members:
        a = members["a"]
        await members.write(b"value")
        await a.engine.snapshot()
        for count in (1, 2):
            await members.write(b"behind %d" % count)
            rot = inject_bit_flip(a, what, count)
            await rounds(a, 3)
            assert a.engine.status().counters["disk_damages"] == count
            assert rot.path not in a.disk.files or not rot.is_present(a.disk)


@pytest.mark.parametrize("heal", [False, True])
async def test_scrubber_finds_second_corruption_of_same_metadata_file(heal: bool) -> None:
    async with cluster("a", scrub_every_s=EVERY_S, heal=heal) as members:
        a, path = members["a"], "/data/synced"
        await members.write(b"value")
        await rounds(a, 2)
        intact = a.disk.contents()[path]
        for count in (1, 2):
            a.disk.put_file(path, b"corrupt")
            await rounds(a, 1)
            assert (path in a.engine.status().unrepaired) == (not heal)
            if not heal:
                a.disk.put_file(path, intact)
            await rounds(a, 1)
            assert not a.engine.status().unrepaired
            assert a.engine.status().counters["disk_damages"] == count


async def test_scrubber_counts_read_errors_separately_in_each_round(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster("a", scrub_every_s=EVERY_S) as members:
        a, errors = members["a"], []
        open_direct = a.disk.open_direct

        def open_or_fail(path: str) -> object:
            if path == "/data/identity" and errors:
                raise errors.pop()
            return open_direct(path)

        monkeypatch.setattr(a.disk, "open_direct", open_or_fail)
        for failed_reads, corruptions in [(2, 0), (2, 0), (3, 1), (2, 1), (3, 2)]:
            errors += [OSError(errno.EIO, "Input/output error")] * failed_reads
            await rounds(a, 1)
            assert not errors
            assert a.engine.status().counters["disk_damages"] == corruptions


async def test_segment_deleted_by_compaction_during_scrub_is_not_corruption() -> None:
    async with cluster("a", scrub_every_s=EVERY_S, trailing_log_bytes=0) as members:
        a = members["a"]
        for _ in range(8):
            await members.write(b"." * 40_000)
        await rounds(a, 1)
        await until(lambda: a.engine._scrubber._is_scrubbing)
        before = set(a.disk.files)
        await a.engine.snapshot()
        assert a.engine._scrubber._is_scrubbing
        assert len(before - a.disk.files.keys()) > 2
        await rounds(a, 1)
        assert a.engine.status().counters["disk_damages"] == 0


async def test_follower_rejects_each_corrupt_snapshot_and_no_intact_snapshot(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(scrubber, "REWRITE_RETRY_S", 0.0)
    async with cluster(trailing_log_bytes=0, heartbeat_ms=15) as members:
        leader, (follower, _) = await members.leader(), await members.followers()
        for is_corrupt in (True, False, True):
            await follower.kill()
            await members.write(*(b"value %d" % number for number in range(20)))
            index = await leader.engine.snapshot()
            caplog.clear()
            if is_corrupt:
                inject_bit_flip(leader, "snapshot", 3)
            await follower.start()
            await members.agree()
            await members.write(b"caught up")
            await let_pass(0.1)
            assert follower.engine.status().snapshot_index >= index
            assert ("snapshot_refused" in caplog.text) == is_corrupt
            assert ("files_written_anew" in caplog.text) == is_corrupt
