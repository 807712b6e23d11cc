"""Bit rot in data that a guarantee covers: the real stores must reject the affected files."""

import random

import pytest

from raftcoord.storage.journal.journal import JournalDamaged
from raftcoord.storage.snapshot.store import SnapshotDamaged
from simulator.faults.bit_rot import (
    JOURNAL,
    SNAPSHOTS,
    BitFlip,
    find_bit_flip,
    stored_batches,
)
from simulator.faults.damage import SHAPES, choose_damage, hides_recent_writes
from tests.simulation.simulated_host import Host, fill

pytestmark = pytest.mark.slow

SEEDS = range(60)


def _host() -> Host:
    host = Host()
    fill(host.open_journal(), 1, 25)
    store = host.open_snapshots()
    host.write_snapshot(store, 5, b"old state" * 100)
    host.write_snapshot(store, 9, b"new state" * 100)
    host.restart()
    return host


def _bit_flip(host: Host, what: str, seed: int) -> BitFlip:
    rot = find_bit_flip(host.store, what, random.Random(seed))
    assert rot is not None
    return rot


@pytest.mark.parametrize("what", ["journal", "snapshot"])
def test_bit_flip_injector_skips_unfinished_and_last_writes(what: str) -> None:
    host = Host()
    assert find_bit_flip(host.store, what, random.Random(1)) is None
    fill(host.open_journal(), 1, 1)
    host.store.open(f"{SNAPSHOTS}/write-1.tmp", create=True).pwrite(b"half", 0)
    assert find_bit_flip(host.store, what, random.Random(1)) is None


def test_bit_flip_injector_changes_one_bit_reversibly() -> None:
    host = _host()
    before = host.store.contents()
    for what in ("journal", "snapshot"):
        for seed in SEEDS:
            rot = _bit_flip(host, what, seed)
            assert bin(rot.good ^ rot.bad).count("1") == 1
            assert not rot.is_present(host.store)
            rot.inject(host.store)
            assert rot.is_present(host.store)
            changed = {path for path, data in host.store.contents().items() if data != before[path]}
            assert changed == {rot.path}
            rot.repair(host.store)
            assert not rot.is_present(host.store)
            assert host.store.contents() == before


def test_bit_flip_injector_covers_all_segments_and_newest_snapshot() -> None:
    host = _host()
    journal = {_bit_flip(host, "journal", seed).path for seed in SEEDS}
    assert {path.rpartition("/")[0] for path in journal} == {JOURNAL}
    assert len(journal) >= 3
    snapshots = {_bit_flip(host, "snapshot", seed).path for seed in SEEDS}
    assert len(snapshots) == 1
    assert "0009-" in snapshots.pop()


@pytest.mark.parametrize("seed", SEEDS)
def test_journal_rejects_injected_bit_flip_until_repaired(seed: int) -> None:
    host = _host()
    rot = _bit_flip(host, "journal", seed)
    rot.inject(host.store)
    with pytest.raises(JournalDamaged):
        host.open_journal()
    rot.repair(host.store)
    host.restart()
    assert host.open_journal().last_index == 25


@pytest.mark.parametrize("seed", SEEDS)
def test_snapshot_store_rejects_injected_bit_flip_until_repaired(seed: int) -> None:
    host = _host()
    rot = _bit_flip(host, "snapshot", seed)
    rot.inject(host.store)
    with pytest.raises(SnapshotDamaged):
        host.open_snapshots()
    rot.repair(host.store)
    host.restart()
    store = host.open_snapshots()
    assert b"".join(store.read()) == b"new state" * 100


@pytest.mark.parametrize("shape", SHAPES)
def test_every_injected_corruption_shape_is_durable_and_reversible(shape: str) -> None:
    host = _host()
    journal, earlier = host.open_journal(), []
    for index in range(26, 40):
        earlier.append(host.store.contents())
        fill(journal, index, index)
    host.restart(power=True)
    before = host.store.contents()
    draws = (choose_damage(host.store, "journal", shape, random.Random(seed), earlier) for seed in SEEDS)
    damage = next(filter(None, draws))
    for each in damage:
        each.inject(host.store)
    host.restart(power=True)
    assert host.store.contents() != before or any(inode.lost for inode in host.store.files.values())
    for each in damage:
        each.repair(host.store)
    assert host.store.contents() == before
    assert not any(inode.lost for inode in host.store.files.values())


def test_corruption_injector_excludes_only_tail_loss_after_sync_mark() -> None:
    host = _host()
    journal = host.open_journal()
    journal.set_cluster_version(2)
    fill(journal, 26, 60)
    host.restart(power=True)
    batches, verdicts = stored_batches(host.store), set()
    marked = batches[-8].number
    for seed in SEEDS:
        flip = choose_damage(host.store, "batch", "flip", random.Random(seed))
        assert not hides_recent_writes(host.store, flip, "flip", marked)
        cut = choose_damage(host.store, "journal", "cut", random.Random(seed))
        is_excluded = hides_recent_writes(host.store, cut, "cut", marked)
        for each in cut:
            each.inject(host.store)
        assert is_excluded == any(batch.number == marked for batch in stored_batches(host.store))
        for each in cut:
            each.repair(host.store)
        verdicts.add(is_excluded)
    assert verdicts == {True, False}


def test_bit_flip_injector_targets_only_checksummed_metadata_files() -> None:
    host = _host()
    assert find_bit_flip(host.store, "small", random.Random(1)) is None
    host.store.put({"/data/identity": b"abc", "/data/lock": b"", "/data/journal.reserve": b"xyz"})
    assert _bit_flip(host, "small", 1).path == "/data/identity"


def test_injected_bit_flip_survives_power_loss() -> None:
    host = _host()
    rot = _bit_flip(host, "journal", 1)
    rot.inject(host.store)
    host.restart(power=True)
    assert rot.is_present(host.store)


@pytest.mark.parametrize("what", ["journal", "snapshot"])
def test_injected_bit_flip_counts_as_gone_after_file_rewrite(what: str) -> None:
    """This holds even if the new byte equals the corrupt one: a replica may rewrite or zero a file."""
    host = _host()
    rot = _bit_flip(host, what, 1)
    rot.inject(host.store)
    assert rot.is_present(host.store)
    other = bytearray(host.store.files[rot.path].current)
    other[rot.start + (rot.offset == rot.start)] ^= 1
    host.store.put({rot.path: bytes(other)})
    assert other[rot.offset] == rot.bad
    assert not rot.is_present(host.store)


def test_injected_bit_flip_counts_as_gone_after_file_deletion() -> None:
    host = _host()
    rot = _bit_flip(host, "snapshot", 1)
    rot.inject(host.store)
    del host.store.files[rot.path]
    assert not rot.is_present(host.store)
    rot.repair(host.store)
