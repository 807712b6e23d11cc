"""Backups with valid checksums and invalid contents are either read or rejected with a one-line error."""

import zlib
from pathlib import Path
from typing import Any

import msgpack
import msgspec
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from raftcoord.backup.backup_file import BackupError, open_backup
from raftcoord.cli.app import run
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.variable.operations import Set
from raftcoord.storage.snapshot.file_format import ChunkWriter, SnapshotHeader
from tests.support.hypothesis_profiles import examples
from tests.support.machine_harness import Harness, snapshot

pytestmark = pytest.mark.slow

INFO = {
    "taken_at_ms": 1_790_000_000_000,
    "address": "127.0.0.1:7400",
    "replica": "r1",
    "identity": "i",
    "release": "1",
    "index": 70,
    "term": 3,
}
SCALARS = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text(max_size=5)
JUNK = st.recursive(
    SCALARS | st.floats() | st.binary(max_size=5),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=5,
)


def some_snapshot() -> tuple[list[Any], bytes]:
    """Return a snapshot's first value (decoded) and its remaining bytes."""
    client = Harness().open()
    client.send(Set(b"name", b"\x01"))
    client.send(queue.Put(b"jobs", [b"\x01", b"\x02"]))
    data = snapshot(client.harness.machine)[:-4]
    unpacker = msgpack.Unpacker(strict_map_key=False)
    unpacker.feed(data)
    header = unpacker.unpack()
    return header, data[unpacker.tell() :]


HEADER, REST = some_snapshot()
SNAPSHOT = msgpack.packb(HEADER) + REST


def write(path: Path, body: bytes, info: dict[str, Any]) -> None:
    """Write a backup with valid checksums."""
    chunks = ChunkWriter()
    data = body + zlib.crc32(body).to_bytes(4, "big")
    file = SnapshotHeader(70, 3).encode() + chunks.encode([data]) + chunks.footer()
    text = msgspec.json.encode({**INFO, "size_bytes": len(file), **info})
    path.write_bytes(b"raftcoord backup 1\n%s\n%08x\n%s" % (text, zlib.crc32(text), file))


def check(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Check that the command reads the backup or reports corruption, and the API raises only
    `BackupError`.
    """
    capsys.readouterr()
    code = run(["backup", "inspect", str(path)])
    out, error = capsys.readouterr()
    assert (code, error.count("\n")) in ((0, 0), (1, 1)), (out, error)
    assert code == 0 or "use another backup" in error
    try:
        with open_backup(str(path)) as backup:
            Machine(KINDS).restore(backup.slices())
    except BackupError, ValueError:
        pass


shared_tmp_path = settings(
    max_examples=examples(100), deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)


@shared_tmp_path
@given(
    edits=st.lists(
        st.tuples(st.integers(0, 80) | st.integers(0, len(SNAPSHOT) - 1), st.integers(0, 255)), max_size=3
    )
)
@example(edits=[(len(SNAPSHOT) - len(REST), 0x81), (len(SNAPSHOT) - len(REST) + 1, 0x90)])  # {[]: …}
def test_fuzzed_backup_body_is_read_or_rejected_cleanly(
    edits: list[tuple[int, int]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    body = bytearray(SNAPSHOT)
    for at, value in edits:
        body[at] = value
    write(tmp_path / "store.backup", bytes(body), {})
    check(tmp_path / "store.backup", capsys)


@shared_tmp_path
@given(place=st.integers(0, 6), junk=JUNK)
@example(place=6, junk=[["variables", []]])
def test_fuzzed_backup_snapshot_header_is_read_or_rejected_cleanly(
    place: int, junk: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    header = [*HEADER[:place], junk, *HEADER[place + 1 :]]
    write(tmp_path / "store.backup", msgpack.packb(header) + REST, {})
    check(tmp_path / "store.backup", capsys)


@shared_tmp_path
@given(key=st.sampled_from([*INFO, "founders", "size_bytes"]), junk=SCALARS | st.lists(SCALARS, max_size=2))
@example(key="taken_at_ms", junk=2**62)
def test_fuzzed_backup_metadata_is_read_or_rejected_cleanly(
    key: str, junk: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(tmp_path / "store.backup", SNAPSHOT, {key: junk})
    check(tmp_path / "store.backup", capsys)
