"""Writes backup files from a state machine, without a cluster."""

from pathlib import Path
from typing import Any

from raftcoord.backup.backup_file import BackupInfo, BackupWriter
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.storage.snapshot.file_format import ChunkWriter, SnapshotHeader
from tests.support.machine_harness import snapshot

TAKEN_AT_MS = 1_790_000_000_000
EMPTY = Machine(KINDS)


def write_backup(
    path: Path, machine: Machine, taken_at_ms: int = TAKEN_AT_MS, members: bytes = b"", **facts: Any
) -> BackupInfo:
    chunks, data = ChunkWriter(), snapshot(machine)
    pieces = [data[at : at + 700] for at in range(0, len(data), 700)]
    facts = {"replica": "r1", "identity": "i", "index": 70, "term": 3, **facts}
    header = SnapshotHeader(facts["index"], facts["term"], members)
    file = header.encode() + chunks.encode(pieces) + chunks.footer()
    info = BackupInfo(
        taken_at_ms=taken_at_ms, address="127.0.0.1:7400", release="1", size_bytes=len(file), **facts
    )
    with BackupWriter(str(path), info) as writer:
        for at in range(0, len(file), 1000):
            writer.add(file[at : at + 1000])
        writer.finish()
    return info
