"""The commands that the CLI prints lead from a stalled queue to its hung job."""

import asyncio
import os
import re
import shlex
import socket

import pytest

from raftcoord import LockLost, aio
from raftcoord.cli.app import run
from raftcoord.objects.queue.replica import summary
from tests.support.server_harness import serving


async def test_printed_commands_lead_from_top_to_hung_job_and_free_it(tmp_path, capsys, monkeypatch):
    async def output_of(*words):
        assert await asyncio.to_thread(run, list(words)) == 0
        return "".join(capsys.readouterr())

    async def follow(text, label):
        return await output_of(*shlex.split(re.search(rf"{label}:\s+raftcoord (.*)", text)[1]))

    monkeypatch.setattr(summary, "STALLED_MS", 0)
    async with serving(tmp_path) as server, aio.Client(server.config.listen, namespace="shop") as client:
        jobs = aio.Queue("my jobs", client=client)
        await jobs.put_many(["partition-0012", "next"])
        claim = await jobs.claim()
        root = "--address", server.config.listen, "--namespace", "shop"
        assert "is stalled" in await output_of(*root, "queue", "items", "my jobs")
        top = await output_of(*root, "top")
        assert "queue (stalled)" in top
        status = await follow(top, "For details")
        assert status.startswith("Stalled: ")
        assert '"partition-0012"' in status
        assert f"process {os.getpid()} on host {socket.gethostname().partition('.')[0]}" in status
        assert "available again in 1 h" in await follow(status, "aside for an hour")
        with pytest.raises(LockLost):
            await claim.ack()
        status = await output_of(*root, "queue", "status", "my jobs")
        assert status.startswith("Stalled: ")  # the worker has not come back
        assert "Restart them" in status
        await follow(status, "take too long")
        status = await output_of(*root, "queue", "status", "my jobs")
        assert re.search(r"max deliveries +3\ndead letters +0 in .?my jobs-dead", status)
        assert await jobs.get(0) == "next"
        assert (await jobs.status()).time_limit_s == 600


async def test_queue_status_says_that_every_job_fails(tmp_path, capsys, monkeypatch):
    async with serving(tmp_path) as server, aio.Client(server.config.listen) as client:
        jobs = aio.Queue("jobs", client=client, retry_delay="1h")
        await jobs.put_many(range(5))
        for _ in range(5):
            await (await jobs.claim()).nack()
        for stalled_ms, headline in ((10**9, "Failing: "), (0, "Stalled: ")):
            monkeypatch.setattr(summary, "STALLED_MS", stalled_ms)
            assert (
                await asyncio.to_thread(run, ["--address", server.config.listen, "queue", "status", "jobs"])
                == 0
            )
            status = capsys.readouterr().out
            assert status.startswith(headline)
            assert "Every recent job has failed" in status
            assert "Restart them" not in status
            assert "--time-limit" not in status
