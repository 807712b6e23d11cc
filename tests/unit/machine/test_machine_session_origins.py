"""A session's host and process in the replicated state."""

import msgspec
import pytest

from raftcoord.protocol.authorization import OpeningOptions, OpenSessionMapped
from raftcoord.protocol.errors import Code
from raftcoord.protocol.sessions import ExpireSessions, Origin, SessionOrigins
from tests.support.machine_harness import Harness, by_leader, restored, snapshot, upgraded


def open_from(harness, origin, token=""):
    operation = OpenSessionMapped(b"o" * 16, 10_000, "web", OpeningOptions(token, origin))
    return harness.apply(by_leader(operation)).results[0]


def test_origin_survives_a_snapshot_and_ends_with_its_session():
    harness = upgraded(Harness(), 11)
    plain, before = harness.open().session, harness.machine.store_bytes
    _, session = open_from(harness, Origin("web1", 4711))
    assert open_from(harness, Origin("web2", 1)) == (Code.OK, session)  # a retry changes nothing
    data = snapshot(harness.machine)
    copy = restored(data)
    assert (snapshot(copy), copy.store_bytes) == (data, harness.machine.store_bytes)
    for machine in (harness.machine, copy):
        origins = machine.query(SessionOrigins([plain, session, 999]))
        assert origins == (Code.OK, [None, {"host": "web1", "pid": 4711}, None])

    in_progress = harness.machine.begin_snapshot()
    harness.apply(by_leader(ExpireSessions([session])))
    assert b"".join(in_progress) == data
    assert harness.machine.store_bytes == before
    assert b"origins" not in snapshot(harness.machine)


def test_session_with_an_origin_needs_its_token_to_exist():
    assert open_from(upgraded(Harness(), 11), Origin("web1", 1), "removed") == (Code.UNAUTHENTICATED, None)


@pytest.mark.parametrize("host", ["", "a" * 65, "web1\n", "\x1b[2J", "web 1", "wéb"])
def test_host_is_short_and_printable(host):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"host": host, "pid": 1}, Origin)
