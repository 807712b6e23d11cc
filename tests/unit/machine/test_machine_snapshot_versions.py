"""Snapshots in the current format are restored whichever build wrote them. Other formats are rejected."""

import base64
import zlib
from typing import Any

import msgpack
import pytest

from raftcoord.machine import Machine
from raftcoord.machine.snapshot import FORMAT_VERSION, read_values, verify_snapshot
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.requests import tag_of
from tests.support.machine_harness import Client, Harness, restored, snapshot

# A snapshot with a watched variable, a queue with a loan of two items, two locks with one fencing token and
# one waiter, and waits on objects that do not exist yet. If it can no longer be restored, the format needs a
# new version number. Then record the same objects in the new format.
WRITTEN_BEFORE = base64.b64decode(
    """
l7FyYWZ0Y29vcmQtbWFjaGluZQWlMC4xLjDNA+gGgJSSqHNlc3Npb25zApKpdmFyaWFibGVzApKmcXVldWVzApKlbG9ja3MC3QAAAAgBxBAAAA
AAAAAAAAAAAAAAAAABzScQomMxAN0AAAAEkgGSAAOSApIABJIDkgCSxAEBxAECkgSSAJIFksQBbMQBbd0AAAAA3QAAAAGTA6ZxdWV1ZXOUxAFx
BAGSxAEBxAECmALEEAAAAAAAAAAAAAAAAAAAAALNJxCiYzIAkJCQ3QAAAAbEAXbEAQED3QAAAAGTAgGUFcQBdgPDAADdAAAABsQBdcAA3QAAAA
GTAgKTEcQBdcMAAN0AAAAKxAFx3QAAAAAEAQHdAAAAAsQBA8QBBN0AAAAA3QAAAADdAAAAAN0AAAAA3QAAAArEAXLdAAAAAAYAAN0AAAAA3QAA
AADdAAAAAZMCBJUhxAFyAcDD3QAAAADdAAAAAN0AAAAFAAUB3QAAAALEAWzEAW3ClAECA5UwkcQBbAHCw+5QYyE=
    """
)


def test_snapshot_from_earlier_build_restores_working_state(harness: Harness) -> None:
    harness.machine = restored(WRITTEN_BEFORE)
    one, two = Client(harness, 1), Client(harness, 2)
    one.sequence = two.sequence = 10
    assert harness.machine.now_ms == 1000
    assert harness.machine.next_deadline_ms() is None
    one.send(variable.Set(b"v", b"\x02", ttl_ms=500, ephemeral=True))
    one.send(lock.Release(5))
    assert harness.take_completed() == [
        (two.session, 1, Code.OK, [b"\x02", 7]),
        (two.session, 3, Code.OK, [8, [b"l"]]),
    ]
    one.send(queue.Claim(b"q", queue.Options(deliveries_max=1, dead_letters=b"r")))
    harness.expire(one)
    assert harness.take_completed() == [(two.session, 4, Code.OK, [b"\x03"])]
    assert two.send(queue.Get(b"q", queue.ALL)) == (Code.OK, [b"\x01", b"\x02", b"\x04"])


def test_snapshot_header_contains_format_version() -> None:
    unpacker = msgpack.Unpacker()
    unpacker.feed(snapshot(Harness().machine))
    assert unpacker.unpack()[:2] == ["raftcoord-machine", FORMAT_VERSION]


def encoded(values: list[Any]) -> list[bytes]:
    """Encode arbitrary values as a snapshot with a valid checksum."""
    stream = b"".join(map(msgpack.packb, values))
    return [stream + zlib.crc32(stream).to_bytes(4, "big")]


@pytest.mark.parametrize("version", [0, FORMAT_VERSION - 1, FORMAT_VERSION + 1, "1", None])
def test_snapshot_format_mismatch_error_names_both_versions(version: object) -> None:
    with pytest.raises(ValueError, match=rf"version {version}, .* reads .* version {FORMAT_VERSION}$"):
        Machine(KINDS).restore(encoded([["raftcoord-machine", version, 0, 0, {}, []]]))


def test_newer_snapshot_format_error_names_required_release() -> None:
    with pytest.raises(ValueError, match=rf"version {FORMAT_VERSION}: install raftcoord 9\.1\.0 or newer"):
        Machine(KINDS).restore(encoded([["raftcoord-machine", FORMAT_VERSION + 1, "9.1.0", "anything"]]))


def test_snapshot_with_wrong_object_count_is_rejected(harness: Harness, client: Client) -> None:
    for name in (b"a", b"b"):
        client.send(variable.Set(name, b"\x01"))
    values = list(read_values([snapshot(harness.machine)]))
    assert verify_snapshot(encoded(values)).counts == {"sessions": 1, "variables": 2}
    for found in (values[:-1], [*values, values[-1]]):
        with pytest.raises(ValueError, match=f"has {len(found) - 1} objects instead of 3"):
            verify_snapshot(encoded(found))
        with pytest.raises(ValueError):
            Machine(KINDS).restore(encoded(found))


def test_snapshot_with_non_blocking_operation_as_waiter_is_rejected(harness: Harness, client: Client) -> None:
    client.send(lock.Acquire([b"l"]))
    client.send(lock.Acquire([b"l"]))
    values = list(read_values([snapshot(harness.machine)]))
    assert values[-1][-1][0] == tag_of(lock.Acquire)
    values[-1][-1] = [tag_of(lock.Release), 2]
    with pytest.raises(ValueError, match="not a lock request"):
        Machine(KINDS).restore(encoded(values))


@pytest.mark.slow
def test_truncated_or_bit_flipped_machine_snapshot_is_rejected() -> None:
    """This holds even if the corrupt bytes would decode to another valid state."""
    data = WRITTEN_BEFORE
    cuts = [data[:length] for length in range(len(data))]
    flips = [data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :] for at in range(len(data))]
    for corrupt in [*cuts, *flips, data + b"\0", data + data]:
        with pytest.raises(ValueError):
            restored(corrupt, chunk_bytes=150)
