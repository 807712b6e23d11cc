"""A replica logs and counts its unexpected errors, and shows them for a limited time."""

import asyncio
import logging

import pytest

from raftcoord import aio
from raftcoord.protocol.cron import Cron
from raftcoord.runtime.log_throttle import WINDOW_S
from raftcoord.server.api.dispatch import Requests
from raftcoord.server.frontend import Frontend
from raftcoord.server.health.operator_warnings import ERROR_WARNING_S
from raftcoord.server.ops.prometheus import make_registry
from tests.support.autojump_loop import jumping_loop, let_pass, until
from tests.support.fake_replica import on_jumping_time
from tests.support.server_harness import RawClient, leader_of


def fail(*arguments):
    raise KeyError("user" + " data")


def handle_errors(server):
    jumping_loop().set_exception_handler(lambda loop, context: server._errors.record(context))


def counted(server):
    registry = make_registry(server.observe, server.config.data_dir)
    return registry.get_sample_value("raftcoord_unexpected_errors_total")


def client_of(server):
    return aio.Client(server.config.listen, set_as_default=False, **on_jumping_time({}))


async def test_warning_shows_count_and_clears_but_metric_keeps_it(server):
    handle_errors(server)
    assert (counted(server), server.status()["warnings"]) == (0, [])
    for _ in range(2):
        asyncio.get_running_loop().call_soon(fail)
    await let_pass(0.1)
    jumping_loop().stall(ERROR_WARNING_S - 5)
    [warning] = server.status()["warnings"]
    assert "an unexpected error occurred 14 minutes ago (2 since this replica started)" in warning
    await let_pass(6)
    assert (counted(server), server.status()["warnings"]) == (2, [])


async def test_warning_returns_with_a_later_error_but_not_with_a_broken_connection(server):
    handle_errors(server)
    for count in (1, 2):
        asyncio.get_running_loop().call_soon(fail)
        await let_pass(0.1)
        [warning] = server.status()["warnings"]
        assert f"1 second ago ({count} since" in warning
        jumping_loop().stall(ERROR_WARNING_S)
        server._errors.record({"message": "Fatal error", "exception": TimeoutError(), "transport": object()})
        assert server.status()["warnings"] == []


async def test_recurring_error_is_logged_once_a_minute_without_user_data(server, caplog):
    handle_errors(server)
    for _ in range(3):
        for _ in range(10):
            asyncio.get_running_loop().call_soon(fail, "user data")
        await let_pass(0.6 * WINDOW_S)
    errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert (counted(server), len(errors)) == (30, 2)
    assert "unexpected_error work='' text='unexpected KeyError in test_unexpected_errors.py" in errors[0]
    assert "user data" not in errors[0]


async def test_broken_connection_is_not_counted(server):
    server._errors.record({"message": "Fatal error", "exception": TimeoutError(), "transport": object()})
    assert counted(server) == 0
    server._errors.record({"message": "Fatal error", "exception": KeyError(), "transport": object()})
    server._errors.record({"message": "Exception in callback", "exception": TimeoutError()})
    assert counted(server) == 2


async def test_request_that_always_fails_disturbs_no_other_client(server, monkeypatch):
    handle_errors(server)
    read = Requests._read_after_barrier

    def read_or_fail(self, connection, request):
        return fail() if b"bad" in request.operation.name else read(self, connection, request)

    monkeypatch.setattr(Requests, "_read_after_barrier", read_or_fail)
    term = server.status()["term"]
    async with client_of(server) as sender, client_of(server) as other:
        states = []
        other.add_listener(states.append)
        bad = asyncio.create_task(aio.Variable("bad", sender).get(default=None))
        for number in range(1, 20):
            assert await aio.Variable("good", other).add(1) == number
            assert await aio.Variable("good", other).get() == number
            await let_pass(0.2)
        bad.cancel()
        assert counted(server) > 1
        assert (server.status()["term"], states) == (term, [])


async def test_admin_request_that_fails_closes_its_connection(server, monkeypatch):
    handle_errors(server)
    monkeypatch.setattr(server.frontend.reports, "wait_for_all", fail)
    observer = await RawClient.observer(server)
    assert await observer.ask([-1, "verify"]) is None
    await until(lambda: counted(server) == 1)


@pytest.mark.usefixtures("virtual_wall_clock")
async def test_schedule_that_always_fails_is_counted_once_and_delays_no_other(server, monkeypatch, caplog):
    handle_errors(server)
    async with client_of(server) as client:
        ticks = aio.Queue("ticks", client=client)
        bad = aio.Schedule("bad", ticks, cron="0 6 * * *", client=client)
        monkeypatch.setattr(Cron, "next_ms", fail)
        await bad.start()
        await aio.Schedule("good", ticks, every=1, missed="all", client=client).start()
        await let_pass(70)
        assert await ticks.qsize() >= 69
    assert counted(server) == 1
    assert "schedule_unreadable name='bad' error=unexpected KeyError" in caplog.text


async def test_session_that_ends_in_a_failed_turn_is_not_confirmed_again(server, monkeypatch):
    handle_errors(server)
    client = await RawClient.with_session(server)
    monkeypatch.setattr(Frontend, "_send_responses", lambda *_: fail(monkeypatch.undo()))
    server.frontend.session_expirer._propose([client.session])
    await let_pass(0.05)
    assert (counted(server), server.frontend.is_serving) == (1, True)
    assert not server.frontend.session_expirer.find_live(client.session)


async def test_leader_that_drops_a_turn_steps_down(servers, monkeypatch):
    leader = leader_of(servers)
    handle_errors(leader)
    term = leader.status()["term"]
    async with client_of(leader) as client:
        monkeypatch.setattr(Frontend, "_send_responses", lambda *_: fail(monkeypatch.undo()))
        assert await aio.Variable("count", client).add(1) == 1
    assert leader_of(servers).status()["term"] > term
    assert counted(leader) == 1
