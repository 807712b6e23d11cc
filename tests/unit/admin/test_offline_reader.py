"""The offline reader recovers the intact prefix of a stopped replica's data, and never modifies it.

The replica under test is a journal and a snapshot store, driven as the engine would drive them. Each entry
contains its own index. The data directory is copied while the replica writes, the way `cp` does it: one file
at a time, from start to end.
"""

import asyncio
import random
import re
from collections.abc import Iterator

import pytest

from raftcoord.backup.offline_reader import OfflineReadError, OfflineReplica, open_offline_replica
from raftcoord.backup.restore import create_data_directory
from raftcoord.members.membership import initial_membership
from raftcoord.members.membership_log import encode_membership_entry
from raftcoord.runtime import Runtime
from raftcoord.storage.data_directory import DataDirectory
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.memory_log import COMMAND
from raftcoord.storage.snapshot.store import SnapshotStore
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.hypothesis_profiles import examples

PATH = "/data"
PIECE_BYTES = 1000


class Replica:
    """Writes entries 1, 2, 3, …; `synced` is the last entry that it may have acknowledged."""

    def __init__(self, seed: int = 0) -> None:
        self.rng = random.Random(seed)
        self.disk = FaultyDisk()
        self.data_directory = DataDirectory.open(disk=self.disk, rng=Runtime().rng, path=PATH, name="a")
        self.data_directory.record_members({"a": self.data_directory.identity})
        self.store = SnapshotStore.open(disk=self.disk, directory=self.data_directory.snapshot_directory)
        self.journal = Journal.open(
            disk=self.disk, directory=self.data_directory.journal_directory, segment_bytes=8192, snapshot=None
        )
        self.last = self.synced = 0

    def add(self, count: int = 1) -> None:
        for _ in range(count):
            self.last += 1
            payload = b"%d." % self.last
            self.journal.add(COMMAND + payload * self.rng.randint(1, 150), self.last, 1)
        self.journal.sync()
        self.synced = self.last

    def snapshot(self) -> None:
        asyncio.run(self.store.write(self.last, 1, iter([b"up to %d" % self.last])))
        self.journal.compact_to(max(self.journal.first_index, self.last - self.rng.randint(0, 5)))
        self.journal.collect_garbage()

    def work(self) -> None:
        self.rng.choice(
            [self.add, self.add, self.add, self.add, self.snapshot, self.journal.prepare_segment]
        )()

    def copy(self) -> Iterator[dict[str, bytes]]:
        """Copy the data directory in small steps. The last value yielded is the complete copy."""
        copied = {}
        for directory in (
            PATH,
            self.data_directory.journal_directory,
            self.data_directory.snapshot_directory,
        ):
            paths = [f"{directory}/{name}" for name in self.disk.list_directory(directory)]
            self.rng.shuffle(paths)
            for path in paths:
                if path in self.disk.files:  # otherwise it is a directory, or has been removed
                    inode, data = self.disk.files[path], b""
                    while piece := bytes(inode.current[len(data) : len(data) + PIECE_BYTES]):
                        data += piece
                        yield {}
                    copied[path] = data
        yield copied


def last_applied(survivor: OfflineReplica) -> int:
    """Return the index of the last entry in the state, and check that no earlier entry is missing."""
    known = 0
    if survivor.snapshots.latest is not None:
        (state,) = survivor.snapshots.read()
        known = int(state.removeprefix(b"up to "))
    for index, payload in survivor.payloads():
        assert index == int(payload.partition(b".")[0]) == known + 1
        known = index
    assert survivor.last[1] == known
    return known


def read(disk: FaultyDisk) -> tuple[int, tuple[str, ...]]:
    """Return the last readable index of a data directory, and its defects."""
    before, operations = disk.contents(), len(disk.operations)
    with open_offline_replica(disk, PATH) as survivor:
        result = last_applied(survivor), survivor.defects
    assert disk.contents() == before
    assert {kind for kind, _ in disk.operations[operations:]} <= {"lock"}
    return result


def copied(contents: dict[str, bytes]) -> FaultyDisk:
    disk = FaultyDisk()
    disk.put(contents)
    return disk


@pytest.mark.parametrize("seed", range(30))
def test_offline_reader_finds_all_synced_entries_after_power_loss(seed: int) -> None:
    replica = Replica(seed)
    for _ in range(replica.rng.randint(0, 60)):
        replica.work()
    replica.journal.add(COMMAND + b"%d." % (replica.last + 1) * 3000, replica.last + 1, 1)  # never synced
    replica.disk.lose_power(replica.rng)
    assert read(replica.disk) == (replica.synced, ())


def test_offline_reader_reads_intact_prefix_of_live_copy_or_reports_defect() -> None:
    flawed = 0
    for seed in range(examples(150)):
        replica = Replica(seed)
        for _ in range(replica.rng.randint(5, 40)):
            replica.work()
        before, copying = replica.synced, replica.copy()
        while not (contents := next(copying)):
            for _ in range(replica.rng.choice([0, 0, 0, 1, 3])):
                replica.work()
        known, defects = read(copied(contents))
        assert known <= replica.synced
        assert defects or known >= before, f"seed {seed}: {before - known} entries were lost silently"
        flawed += bool(defects)
    assert flawed


def test_offline_reader_reports_each_corruption_and_keeps_intact_prefix() -> None:
    replica = Replica()
    for _ in range(40):
        replica.add()
    replica.snapshot()
    for _ in range(60):
        replica.add()
    contents = copied(replica.disk.contents()).contents()
    files = sorted(path for path in contents if path.endswith(".log"))
    assert len(files) > 3

    def without(path: str) -> tuple[int, tuple[str, ...]]:
        return read(copied({name: data for name, data in contents.items() if name != path}))

    def flipped(path: str, at: int) -> tuple[int, tuple[str, ...]]:
        data = bytearray(contents[path])
        data[at] ^= 1
        return read(copied({**contents, path: bytes(data)}))

    known, defects = without(files[2])
    assert 40 < known < 100
    assert defects[0] == f"{files[2]}: the file is missing"
    assert re.fullmatch(
        rf"entries {known + 1} to (\d+) are missing, so entries \d+ to 100 cannot be used .*", defects[1]
    )
    known, defects = flipped(files[2], 5000)
    assert 40 < known < 100
    assert re.match(rf"{files[2]}: corrupt batch at byte \d+", defects[0])
    known, defects = flipped(files[1], 8)
    assert (known >= 40, defects[0]) == (True, f"{files[1]}: the segment header is corrupt")
    snapshot = next(path for path in contents if path.endswith(".snap"))
    known, defects = flipped(snapshot, 40)
    assert known == 0
    assert defects[0] == f"{snapshot}: checksum mismatch in chunk 0"
    assert "entries 1 to" in defects[1]
    known, defects = flipped(f"{PATH}/identity", 40)
    assert known == 100
    assert defects == (f"{PATH}/identity: the file is corrupt: checksum mismatch",)


def test_offline_reader_reports_newest_known_membership() -> None:
    """The members come from the newest membership entry, else the snapshot, else the initial members."""

    def voters(disk: FaultyDisk) -> list[str]:
        with open_offline_replica(disk, PATH) as survivor:
            return survivor.voters

    new = FaultyDisk()
    directory = DataDirectory.open(disk=new, rng=Runtime().rng, path=PATH, name="a")
    new.kill()
    assert voters(new) == [], "it has not met its peers yet"

    directory = DataDirectory.open(disk=new, rng=Runtime().rng, path=PATH, name="a")
    directory.record_members({"b": "2", "a": directory.identity})
    new.kill()
    assert voters(new) == ["a", "b"]

    replica = Replica()
    replica.add(3)
    contents = copied(replica.disk.contents()).contents()
    assert voters(copied(contents)) == ["a"]
    assert voters(copied({**contents, f"{PATH}/identity": b"?"})) == []

    for names in ("abc", "bcd"):
        replica.last += 1
        now = initial_membership({name: f"identity of {name}" for name in names})
        replica.journal.add(encode_membership_entry(now), replica.last, 1)
        replica.add(2)
        assert voters(copied(replica.disk.contents())) == list(names)
    asyncio.run(replica.store.write(replica.last, 1, iter([b"state"]), now.encode()))
    replica.journal.compact_to(replica.last)
    replica.add()
    assert voters(copied(replica.disk.contents())) == ["b", "c", "d"]


def test_offline_reader_ignores_entries_superseded_by_snapshot() -> None:
    replica = Replica()
    replica.add(10)
    asyncio.run(replica.store.write(8, 2, iter([b"up to 8"])))  # from a later leader, before a power loss
    assert read(copied(replica.disk.contents())) == (8, ())


def test_offline_reader_reads_freshly_restored_data_directory() -> None:
    disk = FaultyDisk()
    state = iter([b"up to 7"])
    asyncio.run(
        create_data_directory(runtime=Runtime(disk=disk), path=PATH, name="a", index=7, term=3, slices=state)
    )
    assert read(disk) == (7, ())


def test_offline_reader_rejects_locked_or_invalid_data_directory() -> None:
    for disk, path, reason in (
        (Replica().disk, f"{PATH}/", "data directory /data is in use: stop its replica first"),
        (FaultyDisk(), "/x", "/x is not a replica's data directory: it has no 'journal' subdirectory"),
    ):
        with pytest.raises(OfflineReadError, match=reason), open_offline_replica(disk, path):
            pass


def test_offline_reader_locks_data_directory_against_replica_start() -> None:
    replica = Replica()
    replica.disk.kill()
    with (
        open_offline_replica(replica.disk, PATH),
        pytest.raises(Exception, match="is in use by another process"),
    ):
        DataDirectory.open(disk=replica.disk, rng=Runtime().rng, path=PATH, name="a")
    DataDirectory.open(disk=replica.disk, rng=Runtime().rng, path=PATH, name="a")
