"""Sessions: opening and ending, limits, retention of results, time, and what is reported to the leader."""

from typing import Any

import msgpack
import pytest

from raftcoord.machine import Machine, MachineError, SessionView, machine, session
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import SEQUENCE_MAX
from raftcoord.protocol.requests import Command, tag_of
from raftcoord.protocol.sessions import (
    Cancel,
    CloseSession,
    Confirm,
    ExpireSessions,
    OpenSession,
)
from tests.support.machine_harness import TTL_MS, Client, Harness, by_leader, entry, restored, snapshot

NONCE = b"n" * 16
HELLO = by_leader(OpenSession(NONCE, TTL_MS, "c"))
SET = tag_of(variable.Set)


def test_open_session_is_deduplicated_by_nonce_until_session_ends(
    harness: Harness,
) -> None:
    first = harness.apply(HELLO, HELLO)
    session_id = first.results[0][1]
    assert first.results == [(0, session_id)] * 2
    assert first.opened == [SessionView(session_id, TTL_MS, "c", NONCE)]
    assert list(harness.machine.sessions()) == first.opened
    ended = harness.apply(by_leader(ExpireSessions([session_id, session_id, 999])))
    assert ended.ended == [session_id]
    assert list(harness.machine.sessions()) == []
    again = harness.apply(HELLO)
    assert again.results[0][1] != session_id
    assert list(harness.machine.sessions()) == again.opened


def test_session_count_is_limited(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "SESSIONS_MAX", 2)
    harness.open(), harness.open()
    applied = harness.apply(HELLO)
    assert applied.results[0][0] == Code.LIMIT
    assert applied.opened == []


def test_unconfirmed_sequence_limit_frees_up_after_acknowledgment(
    harness: Harness, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "OPEN_SEQUENCES_MAX", 3)
    client.send(lock.Acquire([b"l"]))
    client.send(lock.Acquire([b"l"]))
    client.send(lock.Acquire([b"l"]))
    refused = client.send(variable.Set(b"v", b"\x01"))
    assert refused[0] is Code.LIMIT
    assert harness.ask(variable.Get(b"v", wait=False)) == (Code.UNSET, None)
    assert client.repeat(4, variable.Set(b"v", b"\x01"), acked=1)[0] is Code.OK  # the result was not stored


def test_session_at_sequence_limit_can_still_cancel_and_release(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "OPEN_SEQUENCES_MAX", 3)
    fence, _ = client.send(lock.Acquire([b"l"]))[1]
    client.send(variable.Get(b"unset"))
    client.send(variable.Get(b"unset"))
    assert client.send(variable.Get(b"unset"))[0] is Code.LIMIT
    assert client.send(lock.Release(fence)) == (Code.OK, None)
    assert client.send(Cancel(2))[0] is Code.OK
    assert client.send(Confirm())[0] is Code.OK
    # the limit also applies to commands that are never confirmed
    assert client.send(Confirm())[0] is Code.LIMIT
    assert client.send(CloseSession()) == (Code.OK, None)


def test_cluster_time_is_monotonic() -> None:
    store = Machine(KINDS)
    store.apply(5, [])
    store.apply(3, [])
    assert store.now_ms == 5
    assert restored(snapshot(store)).now_ms == 5


NO_BATCHES = [[], [1], [1, {}], [1, [], 2], [1.5, []], [-1, []], [2**63, []], [True, []]]


@pytest.mark.parametrize(
    "payload",
    [
        *(b"", b"\xc1", b"\x91" * 5000, b"\x92\x01\xdd\xff\xff\xff\xff", msgpack.packb([1, []]) + b"\x00"),
        *map(msgpack.packb, NO_BATCHES),
        entry(1, HELLO).replace(b"\xa1c", b"\xa1\xff"),  # invalid UTF-8
    ],
    ids=repr,
)
def test_malformed_log_entry_raises_without_changing_state(harness: Harness, payload: bytes) -> None:
    harness.open()
    before = snapshot(harness.machine)
    with pytest.raises(MachineError):
        harness.machine.apply_entry(payload)
    assert snapshot(harness.machine) == before


# Commands that are invalid, or known only to a later release. Most differ from GOOD in one field.
GOOD: list[Any] = [1, 1, 0, [SET, b"v", b"\x01", 0, False]]
UNKNOWN: list[Any] = [
    None,
    [],
    [1, 1, 0],
    [*GOOD, None],
    {"session": 1},
    ["1", *GOOD[1:]],
    [True, *GOOD[1:]],
    [1, True, *GOOD[2:]],
    [1, SEQUENCE_MAX + 1, *GOOD[2:]],
    [1, 1, None, GOOD[3]],
    [1, 1, -1, GOOD[3]],
    [1, 1, [], GOOD[3]],
    [1, 1, 0, None],
    [1, 1, 0, []],
    [1, 1, 0, [float(SET), b"v", b"\x01"]],
    [1, 1, 0, [255, b"v", b"\x01"]],  # an operation from a later release
    [1, 1, 0, [SET, b"v"]],
    [1, 1, 0, [*GOOD[3], None]],  # a field from a later release
    [1, 1, 0, [SET, b"", b"\x01"]],
    [1, 1, 0, [SET, b"v", b"\x01", -1]],
    [1, 1, 0, [SET, "v", b"\x01"]],
    [1, 1, 0, [tag_of(queue.Size), b"q"]],  # reads are never logged
    [1, 1, 0, [tag_of(queue.Get), b"q", 0, 0, True]],
    [1, 1, 0, [tag_of(lock.Acquire), [b"a", b"a"], 1, False, True]],
    [1, 1, 0, [tag_of(lock.Acquire), [b"a", b"b"], 3, False, True]],
    [0, 0, 0, [tag_of(OpenSession), NONCE, TTL_MS, b"c"]],
]


@pytest.mark.parametrize("command", UNKNOWN, ids=repr)
def test_unknown_command_raises_before_any_of_batch_is_applied(harness: Harness, command: Any) -> None:
    assert harness.open().session == 1
    before = snapshot(harness.machine)
    for commands in ([GOOD, command], [command, GOOD]):
        with pytest.raises(MachineError, match=r"cannot decode a log entry .*: install the release that the"):
            harness.machine.apply_entry(entry(10_000, *commands))
    assert snapshot(harness.machine) == before
    assert harness.machine.apply_entry(entry(10_000, GOOD)).results == [(int(Code.OK), 2)]


@pytest.mark.parametrize(
    "command",
    [
        Command(1, 0, 0, variable.Set(b"v", b"\x01")),  # sequence number 0 is reserved for the leader
        Command(1, 1, 0, ExpireSessions([1])),
        Command(1, 1, 0, OpenSession(NONCE, TTL_MS, "c")),
        Command(99, 0, 0, ExpireSessions([1])),
    ],
    ids=repr,
)
def test_command_with_invalid_session_or_sequence_is_rejected_as_malformed(
    harness: Harness, command: Command[Any]
) -> None:
    assert harness.open().session == 1
    before = snapshot(harness.machine)
    assert harness.apply(command).results[0][0] == Code.MALFORMED
    assert snapshot(harness.machine) == before


@pytest.mark.parametrize("session_id", [0, 99])
def test_command_for_unknown_session_returns_session_lost(session_id: int) -> None:
    applied = Harness().apply(Command(session_id, 1, 0, variable.Set(b"v", b"\x01")))
    assert applied.results == [(int(Code.SESSION_LOST), None)]


def test_stop_iteration_in_handler_fails_batch_instead_of_truncating_it(
    harness: Harness, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(harness.machine._handlers, variable.Set, lambda *_: next(iter(())))
    with pytest.raises(StopIteration):
        harness.machine.apply(0, [Command(client.session, 1, 0, variable.Set(b"v", b"\x01"))])
