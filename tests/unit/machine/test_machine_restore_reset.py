"""Resetting state for a restored cluster invalidates all grants and keeps the remaining data."""

import pytest

from raftcoord.machine.snapshot import verify_snapshot
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.cluster import BeginCluster
from raftcoord.protocol.errors import Code
from raftcoord.protocol.requests import Command
from tests.support.machine_harness import Client, Harness, restored, snapshot

T = b"t"
NUMBER = 1_700_000_000_000_000


def publish(client: Client, *values: bytes, keep: int = 100) -> list[int]:
    code, offsets = client.send(topic.Publish(T, keep, 10**6, 0, list(values)))
    assert code is Code.OK
    return list(offsets)


def read(harness: Harness, offset: int, count_max: int = 100) -> tuple[Code, object]:
    return harness.ask(topic.Read(T, offset, count_max, wait=False))


def test_topic_reader_gets_unread_messages_and_gap_count_after_restore(
    harness: Harness, client: Client
) -> None:
    first, following = publish(client, b"\x01", b"\x02", b"\x03")
    harness.machine.reset_for_restore(NUMBER)
    assert read(harness, first + 1) == (Code.OK, [following, 0, [b"\x02", b"\x03"]])
    assert read(harness, following) == (Code.EMPTY, None)
    assert publish(harness.open(), b"\x04", b"\x05") == [NUMBER, NUMBER + 2]
    assert read(harness, first) == (Code.OK, [following, 0, [b"\x01", b"\x02", b"\x03"]])
    assert read(harness, following) == (Code.OK, [NUMBER + 2, NUMBER - following, [b"\x04", b"\x05"]])
    # The old cluster kept running: this reader saw two messages that are not in the backup.
    assert read(harness, following + 2) == (Code.OK, [NUMBER + 2, NUMBER - following - 2, [b"\x04", b"\x05"]])
    assert read(harness, NUMBER + 1) == (Code.OK, [NUMBER + 2, 0, [b"\x05"]])


def test_topic_offset_gaps_survive_multiple_restores_until_trimmed(harness: Harness) -> None:
    first, _ = publish(harness.open(), b"\x01", b"\x02")
    harness.machine.reset_for_restore(NUMBER)
    harness.machine.reset_for_restore(2 * NUMBER)  # no publish between the resets, so only one gap
    publish(harness.open(), b"\x03")
    harness.machine.reset_for_restore(3 * NUMBER)
    publish(harness.open(), b"\x04")
    harness.restore()
    seen, offset = [], first
    while (answer := read(harness, offset))[0] is Code.OK:
        offset, missed, values = answer[1]
        seen.append((missed, values))
    assert seen == [
        (0, [b"\x01", b"\x02"]),
        (2 * NUMBER - first - 2, [b"\x03"]),
        (NUMBER - 1, [b"\x04"]),
    ]
    status = harness.ask(topic.Status(T))[1]
    assert status == [first, 3 * NUMBER + 1, 4]
    publish(harness.open(), b"\x05", keep=2)
    assert harness.ask(topic.Status(T))[1] == [3 * NUMBER, 3 * NUMBER + 2, 2]
    assert read(harness, first) == (Code.OK, [3 * NUMBER + 2, 3 * NUMBER - first, [b"\x04", b"\x05"]])


def test_empty_topic_continues_at_new_offset_after_restore(harness: Harness, client: Client) -> None:
    client.send(topic.Publish(T, 10, 100, 50, [b"\x01"]))
    harness.let_pass(60)
    harness.machine.reset_for_restore(NUMBER)
    assert harness.ask(topic.Status(T))[1] == [NUMBER, NUMBER, 0]
    assert publish(harness.open(), b"\x02") == [NUMBER, NUMBER + 1]


def test_recreated_topic_starts_above_all_old_offsets_after_restore(harness: Harness) -> None:
    publish(harness.open(), b"\x01")
    harness.machine.reset_for_restore(NUMBER)
    client = harness.open()
    _, following = publish(client, *[b"\x02"] * 50)
    client.send(topic.Delete(T))
    assert publish(client, b"\x03")[0] > following


def test_restore_reset_rejects_counter_that_does_not_advance(harness: Harness, client: Client) -> None:
    _, following = publish(client, *[b"\x02"] * 50)
    with pytest.raises(ValueError, match=f"to offset {following}: it is already at {following}"):
        restored(snapshot(harness.machine)).reset_for_restore(following)
    _, revision = client.send(variable.Set(b"v", b"\x01"))
    with pytest.raises(ValueError, match=f"counter to {revision}: it is already at {revision}"):
        harness.machine.reset_for_restore(revision)


def test_restore_reset_preserves_cluster_identity(harness: Harness) -> None:
    harness.apply(Command(0, 0, 0, BeginCluster(0xBEE)))
    harness.machine.reset_for_restore(NUMBER)
    assert harness.machine.identity == restored(snapshot(harness.machine)).identity == "bee"
    without = Harness()
    without.apply(Command(0, 0, 0, BeginCluster(0)))
    assert without.machine.identity == ""
    without.machine.reset_for_restore(NUMBER)
    assert without.machine.identity


def test_verify_snapshot_reports_contents_and_rejects_corruption(harness: Harness, client: Client) -> None:
    client.send(variable.Set(b"v", b"\x01"))
    harness.let_pass(70)
    data = snapshot(harness.machine)
    contents = verify_snapshot([data])
    assert (contents.now_ms, contents.number) == (70, 2)
    assert {tag: count for tag, count in contents.counts.items() if count} == {"sessions": 1, "variables": 1}
    for corrupt in (data[:-1], data[:20] + b"\x00" + data[21:], b""):
        with pytest.raises(ValueError):
            verify_snapshot([corrupt])
