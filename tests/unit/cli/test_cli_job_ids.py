"""Job ids in the queue commands and the web UI."""

import asyncio
import json
import re
import shlex

import pytest

from raftcoord import Admin, aio
from raftcoord.cli.app import run
from raftcoord.console.api import Api
from raftcoord.console.viewer import Viewer
from raftcoord.protocol.versions import JOB_IDS_SINCE
from tests.support.server_harness import client_at_version


@pytest.fixture
def cli(capsys):
    async def output_of(server, *words, code=0):
        assert await asyncio.to_thread(run, ["--address", server.config.listen, *words]) == code
        return "".join(capsys.readouterr())

    return output_of


async def test_listings_show_the_job_id_that_commands_accept(tmp_path, cli):
    async with client_at_version(tmp_path, JOB_IDS_SINCE) as (server, client):
        jobs = aio.Queue("jobs", client=client, dead_letter="failed")
        api = Api(Viewer(client, Admin(server.config.listen)))
        await jobs.put(1)
        claim = await jobs.claim()
        identity = {"job_id": claim.id, "enqueued_at": claim.enqueued_at.isoformat()}
        listed = json.loads(
            (await cli(server, "queue", "items", "jobs", "--claimed", "--json")).splitlines()[0]
        )
        assert listed.items() >= identity.items()
        assert f"\n{claim.id}  " in await cli(server, "queue", "items", "jobs", "--claimed", "--ids")
        assert (
            f"job {claim.id}"
            in (await api.read_handlers["claims"](api._objects.key("jobs"), ""))["rows"][0]["notes"]
        )
        assert "too late: " in await cli(server, "queue", "cancel", "jobs", claim.id, code=1)

        await claim.reject()
        assert (await cli(server, "queue", "items", "jobs", "--dead-letters", "--ids")).startswith(
            f"{claim.id}  1"
        )
        assert (
            f"job {claim.id}"
            in (await api.read_handlers["items"](api._objects.key("failed"), ""))["rows"][0]["notes"]
        )
        await jobs.requeue_dead_letters()
        await cli(server, "queue", "reschedule", "jobs", claim.id, "--delay", "1h")
        assert json.loads(await cli(server, "queue", "items", "jobs", "--json")).items() >= identity.items()
        await cli(server, "queue", "cancel", "jobs", claim.id)
        assert "the id is wrong" in await cli(server, "queue", "cancel", "jobs", claim.id, code=1)


async def test_printed_skip_command_survives_a_reschedule(tmp_path, cli):
    async with client_at_version(tmp_path, JOB_IDS_SINCE) as (server, client):
        jobs = aio.Queue("jobs", client=client, dead_letter="failed")
        await jobs.put_many([1, 2], group="anna")
        await (await jobs.claim()).nack("1h")
        status = await cli(server, "queue", "status", "jobs")
        reschedule, skip = (
            shlex.split(re.search(rf"raftcoord .*(queue {verb} .*)", status)[1])
            for verb in ("reschedule", "skip")
        )
        await cli(server, *reschedule)
        await cli(server, *skip)
        await cli(server, *skip, code=1)
        assert [item.value async for item in aio.Queue("failed", client=client).items()] == [1]


async def test_listings_have_only_positions_before_the_upgrade(tmp_path, cli):
    async with client_at_version(tmp_path, JOB_IDS_SINCE - 1) as (server, client):
        await aio.Queue("jobs", client=client).put(1)
        listed = json.loads(await cli(server, "queue", "items", "jobs", "--json", "--ids"))
        assert not listed.keys() & {"job_id", "enqueued_at"}
        assert await cli(server, "queue", "items", "jobs", "--ids") == f"{listed['id']}  1\n"
        assert "needs cluster version 11: run" in await cli(server, "queue", "cancel", "jobs", "7", code=1)
        async with aio.Client(server.config.listen, set_as_default=False) as sessionless:
            api = Api(Viewer(sessionless, Admin(server.config.listen)))
            assert (await api.read_handlers["items"](api._objects.key("jobs"), ""))["rows"][0]["notes"] == []


@pytest.mark.parametrize("item_id", ["", "-1", "order-7", "9" * 30])
@pytest.mark.parametrize(
    "words",
    [
        ("cancel", "jobs", "--"),
        ("reschedule", "jobs", "--delay", "0", "--"),
        ("skip", "jobs", "--group", "anna", "--id"),
    ],
)
async def test_malformed_id_is_a_usage_error_that_says_where_to_find_ids(tmp_path, cli, words, item_id):
    async with client_at_version(tmp_path, JOB_IDS_SINCE) as (server, client):
        await aio.Queue("jobs", client=client, dead_letter="failed").put(1, group="anna")
        error = await cli(server, "queue", *words, item_id, code=2)
        assert f"{item_id!r} is not a job id" in error
        assert "`raftcoord queue items NAME --ids`" in error


@pytest.mark.parametrize("words", [("cancel",), ("reschedule", "--delay", "0")])
async def test_id_of_a_dead_letter_points_to_the_dead_letters(tmp_path, cli, words):
    async with client_at_version(tmp_path, JOB_IDS_SINCE) as (server, client):
        jobs = aio.Queue("jobs", client=client, dead_letter="failed")
        await jobs.put(1)
        claim = await jobs.claim()
        await claim.reject()
        error = await cli(server, "queue", *words, "jobs", claim.id, code=1)
        listing = re.search(r"dead letters with `raftcoord [^`]*(queue items [^`]*)`", error)[1]
        assert (await cli(server, *shlex.split(listing))).startswith(claim.id)

        await aio.Queue("plain", client=client).put(1)
        assert "dead" not in await cli(server, "queue", *words, "plain", claim.id, code=1)


async def test_skip_with_the_id_of_another_groups_job_says_that_it_may_be_wrong(tmp_path, cli):
    async with client_at_version(tmp_path, JOB_IDS_SINCE) as (server, client):
        jobs = aio.Queue("jobs", client=client, dead_letter="failed")
        await jobs.put(1, group="anna")
        claim = await jobs.claim()
        await claim.nack("1h")
        error = await cli(server, "queue", "skip", "jobs", "--group", "ben", "--id", claim.id, code=1)
        assert "or the id or group is wrong" in error
