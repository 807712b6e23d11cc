"""Undoing injected damage must leave exactly what the replica wrote, or a correct replica gets the blame."""

import random
from types import SimpleNamespace

import pytest

from raftcoord.testing.world.faulty_disk import PAGE_BYTES, FaultyDisk
from simulator.faults.bit_rot import Corruption, flip_bit
from simulator.faults.corruption import _undo
from simulator.faults.damage import _overwrite

PATH = "/data/file"
ONES = b"\xff" * PAGE_BYTES


def _page(data: bytes) -> bytes:
    return data.ljust(PAGE_BYTES, b"\0")


def _append_while_damaged(stored: bytes, appended: bytes, shape: str = "ones") -> FaultyDisk:
    """Damage a page, append to it without a sync, and undo the damage."""
    disk = FaultyDisk()
    disk.put({PATH: _page(stored)})
    damage: list[Corruption] = _overwrite(disk, PATH, 0, ONES)
    if shape == "flip":
        damage = [flip_bit(disk, (PATH, 0, len(stored)), random.Random(1))]
    damage[0].inject(disk)
    disk.open(PATH).pwrite(appended, len(stored))
    assert not disk.contents()[PATH].startswith(stored)
    _undo(SimpleNamespace(corruptions=damage, disk=SimpleNamespace(store=disk)), damage)
    return disk


@pytest.mark.parametrize(
    ("stored", "appended"),
    [(b"old\0\0", b"new"), (b"\0\0", b"new"), (b"old", b"new\xff")],
    ids=["data ends in zeros", "data is all zeros", "append ends like the damage"],
)
def test_undo_restores_old_data_and_keeps_appended_data(stored: bytes, appended: bytes) -> None:
    assert _append_while_damaged(stored, appended).contents()[PATH] == _page(stored + appended)


@pytest.mark.parametrize("shape", ["ones", "flip"])
def test_undone_damage_does_not_return_from_unsynced_page(shape: str) -> None:
    for seed in range(20):
        disk = _append_while_damaged(b"old", b"new", shape)
        assert disk.open_direct(PATH).pread(PAGE_BYTES, 0) == _page(b"oldnew")
        disk.lose_power(random.Random(seed))
        assert disk.contents()[PATH].rstrip(b"\0") in (b"old", b"oldn", b"oldne", b"oldnew")


def test_undo_does_not_sync_appended_data() -> None:
    assert _append_while_damaged(b"old", b"new").durable_contents()[PATH] == _page(b"old")
