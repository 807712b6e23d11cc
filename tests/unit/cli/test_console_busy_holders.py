"""`top` and the web UI say that a holder is busy while only its keeper renews the session."""

import asyncio
import io
import json
from pathlib import Path

import msgspec
import pytest
from rich.console import Console

from raftcoord import aio
from raftcoord.cli.app import run
from raftcoord.cli.commands.top import _render_to_fit
from raftcoord.client.keeper.process import _RENEWAL
from raftcoord.console.api import Api
from raftcoord.console.commands import DEFAULT_FORMATTER
from raftcoord.console.overview import fetch_overview
from raftcoord.protocol.errors import Code
from raftcoord.protocol.sessions import Confirm, InSession
from raftcoord.runtime import Runtime
from raftcoord.server.leader import session_expiry
from tests.support.autojump_loop import LoopClock, let_pass
from tests.support.blocked_clients import Stage, staged
from tests.support.origins import located


async def holder_of(stage: Stage, lock: str, name: str) -> aio.Client:
    """Return a client that holds a contended lock, and that sends no keepalive for 20 minutes."""
    quiet = Runtime(
        clock=LoopClock(), reports_stalls=False
    )  # otherwise it asks the cluster about its waiters
    holder, waiter = [await stage.client(each, session_ttl="1h", runtime=quiet) for each in (name, "waiter")]
    await aio.Lock(lock, client=holder).acquire()
    await stage.block(aio.Lock(lock, client=waiter).acquire())
    await let_pass(5)  # the client confirms its last response
    return holder


async def renew(stage: Stage, holder: aio.Client, request: bytes = _RENEWAL) -> None:
    """Renew a session from another connection, by default as its keeper does."""
    entry = stage.server.frontend.session_expirer.entries[holder.session_id]
    keeper = await stage.client("keeper", session_ttl="1h")
    code, payload = await keeper.request(InSession(entry.session_id, entry.nonce, request), 10)
    assert (code, payload[0]) == (Code.OK, Code.OK)


def busy_s(stage: Stage) -> dict[int, float]:
    return dict(stage.server.status()["busy_sessions"])


async def test_dashboards_name_the_busy_holder_instead_of_its_log(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def top(*options: str) -> str:
        assert await asyncio.to_thread(run, ["--address", stage.server.config.listen, "top", *options]) == 0
        return capsys.readouterr().out

    async with staged(tmp_path) as stage:
        solver = await holder_of(stage, "model", "solver")
        problems = json.loads(await top("--json"))["problems"]
        for _ in range(3):
            await let_pass(42)
            await renew(stage, solver)
        notice, api = (
            f"{located('solver')} (session {solver.session_id}) has been busy for 2 min",
            Api(await stage.viewer()),
        )
        text, stalls = await top(), (await api.read_handlers["overview"]())["stalls"]
        assert notice in text
        assert [each[: len(notice)] for each in stalls["busy"]] == [notice]
        assert "long_hold" not in text + json.dumps(stalls)
        assert json.loads(await top("--json"))["problems"] == problems

        await holder_of(stage, "export", "solver")  # a namesake that hangs, but can log
        await let_pass(31)
        text, stalls = await top(), (await api.read_handlers["overview"]())["stalls"]
        assert (text.count("has been busy"), len(stalls["busy"])) == (1, 1)
        assert "long_hold" in text
        assert "long_hold" in stalls["log_hint"]


async def test_busy_time_restarts_with_each_message_of_the_client(tmp_path: Path) -> None:
    async with staged(tmp_path) as stage:
        solver = await holder_of(stage, "model", "solver")
        for is_read_between in (True, False):
            await let_pass(100)
            await renew(stage, solver)
            assert busy_s(stage)[solver.session_id] >= 100
            await aio.Variable("awake", client=solver).set(1)
            assert not (is_read_between and busy_s(stage))
            await let_pass(10)
            await renew(stage, solver)
            assert 0 < busy_s(stage)[solver.session_id] < 100
        await solver.close()
        assert not busy_s(stage)


async def test_renewal_by_a_gateway_does_not_make_a_session_busy(tmp_path: Path) -> None:
    async with staged(tmp_path) as stage:
        holder = await holder_of(stage, "model", "caller")
        await renew(stage, holder, msgspec.msgpack.encode([1000, 0, Confirm()]))
        assert not busy_s(stage)


async def test_busy_worker_is_named_only_if_items_wait(tmp_path: Path) -> None:
    async with staged(tmp_path) as stage:
        worker, viewer = await stage.client("worker", session_ttl="1h"), await stage.viewer()
        jobs = aio.Queue("jobs", client=viewer.client)
        await jobs.put("solve")
        async with aio.Queue("jobs", client=worker).claim():
            await let_pass(10)
            await renew(stage, worker)
            assert not (await fetch_overview(viewer)).busy_notices
            await jobs.put("next")
            assert len((await fetch_overview(viewer)).busy_notices) == 1


async def test_many_busy_holders_fit_the_status_and_a_small_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_expiry, "BUSY_LISTED_MAX", 4)
    async with staged(tmp_path) as stage:
        holders = [await holder_of(stage, f"lock-{number}", f"solver-{number}") for number in range(6)]
        await let_pass(31)
        for holder in reversed(holders):
            await renew(stage, holder)
        assert list(busy_s(stage)) == [holder.session_id for holder in holders[:4]]
        overview = await fetch_overview(await stage.viewer())
    console = Console(file=io.StringIO(), width=80, height=24)
    lines = console.render_lines(_render_to_fit(overview, None, {}, DEFAULT_FORMATTER, console))
    assert len(lines) <= console.height
    assert sum("has been busy" in segment.text for line in lines for segment in line) == 1
    del overview.summary["replicas"][0]["busy_sessions"]  # as from release 0.15.0
    assert not overview.busy_notices
