"""Offline state comparison: rebuilds each stopped replica's state from its data directory."""

import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from jepsen_tests.releases import next_machine
from raftcoord.runtime import RealDisk
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.memory_log import COMMAND
from raftcoord.storage.journal.segment import SEGMENT_BYTES_MIN
from raftcoord.storage.snapshot.store import SnapshotStore

_JOURNAL: Final = "journal"
_SNAPSHOTS: Final = "snapshots"


def snapshot_at(directory: Path, index: int) -> bytes:
    """Replay a replica's latest snapshot and its log up to `index`, and return a snapshot of the result.

    Raises:
        ValueError: the data directory does not cover `index`.
    """
    disk, machine = RealDisk(), next_machine()  # the future release also reads this release's data
    store = SnapshotStore.open(disk=disk, directory=str(directory / _SNAPSHOTS))
    latest = store.latest
    if latest is not None:
        machine.restore(store.read())
    journal = Journal.open(
        disk=disk,
        directory=str(directory / _JOURNAL),
        segment_bytes=SEGMENT_BYTES_MIN,
        snapshot=None if latest is None else (latest.index, latest.term),
    )
    try:
        first_index = 0 if latest is None else latest.index
        if not first_index <= index <= journal.last_index:
            raise ValueError(
                f"{directory.name} covers entries {first_index} to {journal.last_index}, not entry {index}"
            )
        for command, number, _ in journal[:]:
            if first_index < number <= index and command[0] == COMMAND[0]:
                machine.apply_entry(command[1:])
    finally:
        journal.close()
    return b"".join(machine.begin_snapshot())


def compare_states(data_dirs: Mapping[str, Path], index: int) -> str:
    """Compare the replicas' states at `index`. Return a description of the problem, or "" if they match."""
    try:
        snapshots = {name: snapshot_at(directory, index) for name, directory in data_dirs.items()}
    except Exception as error:  # any error from a corrupt directory is a finding, not a failure of the runner
        return f"cannot read a data directory: {type(error).__name__}: {error}"
    if len(set(snapshots.values())) == 1:
        return ""
    sizes = {name: f"{len(data)} bytes, CRC {zlib.crc32(data):08x}" for name, data in snapshots.items()}
    return f"snapshots at entry {index} differ: {sizes}"
