"""Client logs: a clean close reports no failure, and no line contains the repr of a record."""

import functools
import logging
import threading
from dataclasses import dataclass

import pytest

from raftcoord import aio
from raftcoord.objects.lock import operations as locks
from raftcoord.protocol.errors import Code
from raftcoord.protocol.sessions import Cancel
from raftcoord.sync.loop_thread import loop_thread
from tests.support.autojump_loop import until
from tests.support.fake_replica import Peer, connected, ok, scripted, waiting


@dataclass
class Account:
    """A user's record, whose repr must stay out of the log."""

    password: str

    def notify(self, *_: object) -> None:
        raise RuntimeError("the callback failed")


def lines(caplog: pytest.LogCaptureFixture, event: str) -> list[str]:
    return [message for message in caplog.messages if message.startswith(event)]


@connected()
async def test_clean_client_close_logs_no_connection_lost(
    client: aio.Client, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftcoord")
    await client.close()
    assert [message.split()[:3] for message in caplog.messages] == [
        ["client_state", "from=connected", "to=closed"]
    ]


@connected()
async def test_client_logs_dropped_connection_with_address(
    peer: Peer, client: aio.Client, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftcoord")
    peer.connections[0].transport.abort()
    await peer.until(lambda peer: len(peer.hellos) == 2)
    assert lines(caplog, "connection_lost") == [f"connection_lost address={peer.address}"]


@connected()
async def test_malformed_grant_is_logged_by_operation_name(
    peer: Peer, client: aio.Client, caplog: pytest.LogCaptureFixture
) -> None:
    peer.answers = scripted({locks.Acquire: waiting, Cancel: lambda request: ok(request, [Code.OK, None])})
    acquiring = await peer.begun(aio.Lock("n", client).acquire())
    acquiring.cancel()
    await until(lambda: lines(caplog, "grant_malformed"))
    assert lines(caplog, "grant_malformed") == ["grant_malformed call=lock_acquire"]


@connected()
async def test_failing_state_listener_is_logged_by_name_without_repr(
    client: aio.Client, caplog: pytest.LogCaptureFixture
) -> None:
    client.add_listener(Account("hunter2").notify)
    await client.close()
    assert lines(caplog, "listener_failed") == ["listener_failed listener=Account.notify state=lost"]


def test_failing_callback_is_logged_without_arguments(caplog: pytest.LogCaptureFixture) -> None:
    finished = threading.Event()
    loop_thread().run_callback(functools.partial(Account.notify, Account("hunter2")))
    loop_thread().run_callback(finished.set)
    assert finished.wait(10)
    assert lines(caplog, "callback_failed") == ["callback_failed function=Account.notify"]
