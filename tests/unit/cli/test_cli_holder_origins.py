"""Operator tools show where a named client runs."""

import asyncio
import json
import os
import socket

import pytest

from raftcoord import Admin, aio
from raftcoord.cli.app import run
from raftcoord.client.process import default_name
from raftcoord.console.api import Api
from raftcoord.console.viewer import Viewer
from raftcoord.protocol.versions import SESSION_ORIGIN_SINCE
from tests.support.server_harness import client_at_version, serving


@pytest.fixture(autouse=True)
def _host(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "web1")


@pytest.mark.parametrize("name", ["web", None])
async def test_tools_show_a_holders_host_and_process_once(tmp_path, capsys, name):
    async def output_of(*words):
        assert await asyncio.to_thread(run, ["--address", server.config.listen, *words]) == 0
        return "".join(capsys.readouterr())

    async with serving(tmp_path) as server, aio.Client(server.config.listen, name=name) as client:
        lock, jobs = aio.Lock("report", client=client), aio.Queue("jobs", client=client)
        await jobs.put(1)
        claim = await jobs.claim()
        async with lock:
            session, held_by = await lock.holder()
            assert held_by == client.name
            row = {"session": session, "client": held_by} | (
                {"host": "web1", "pid": os.getpid()} if name else {}
            )
            assert json.loads(await output_of("lock", "--status", "report"))["holder"] == row
            assert json.loads(await output_of("multilock", "--status", "report", "x")) == {
                "report": row,
                "x": None,
            }
            label = f"web@web1:{os.getpid()}" if name else held_by
            assert f" {label} " in await output_of("top")

            api = Api(Viewer(client, Admin(server.config.listen)))
            shown = {"session": session, "name": label}
            assert (await api._object(api._objects.key("report")))["rows"][0]["holders"] == [shown]
            assert label in [each["name"] for each in (await api._clients())["rows"]]
            (claimed,) = (await api.read_handlers["claims"](api._objects.key("jobs"), ""))["rows"]
            assert (claimed["worker"], claimed["process"]) == (
                shown,
                {"host": "web1", "pid": str(os.getpid())},
            )
        advice = await output_of("queue", "take-back", "jobs", str(claim.fence))
        assert f"process {os.getpid()} on host web1" in advice


async def test_name_stands_alone_before_the_upgrade(tmp_path, capsys):
    async with (
        client_at_version(tmp_path, SESSION_ORIGIN_SINCE - 1) as (server, _),
        aio.Client(server.config.listen, name="web") as client,
        aio.Lock("report", client=client),
    ):
        words = ["--address", server.config.listen, "lock", "--status", "report"]
        assert await asyncio.to_thread(run, words) == 0
    assert json.loads(capsys.readouterr().out)["holder"].keys() == {"session", "client"}


@pytest.mark.parametrize(("host", "sent"), [("", "?"), ("wé b\n", "w??b?"), ("a" * 300, "a" * 64)])
def test_any_host_name_is_sent_in_a_form_that_replicas_accept(monkeypatch, host, sent):
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    assert default_name.origin_for("web").host == sent
