"""The reads of subscriptions and watches are injection points, and pushed messages survive faults."""

import os
import subprocess
import sys
import time

import pytest

from raftcoord import Pub, Sub, Variable

pytestmark = pytest.mark.slow

AT_IMPORT_TIME = """
from raftcoord import Pub, Variable, aio

EVENTS = aio.Sub("events", from_offset="start")
CHANGES = aio.Variable("setting").watch()

def run(chaos, read):
    starts = []

    async def worker():
        starts.append(1)
        await read()
        await aio.Variable("handled").add()

    chaos.run(worker, kinds=["slow_network"])
    assert len(starts) == 2

def test_sub(raftcoord_chaos):
    Pub("events").put_many([1, 2])
    raftcoord_chaos.cause("kill", after="read")
    run(raftcoord_chaos, EVENTS.get)

def test_watch(raftcoord_chaos):
    async def read():
        if not await aio.Variable("has started").get(default=False):
            await anext(CHANGES)
            await aio.Variable("has started").set(True)
            await aio.Variable("setting").add()
            await anext(CHANGES)

    Variable("setting").set(1)
    raftcoord_chaos.cause("kill", after="watch → 2")
    run(raftcoord_chaos, read)
"""


def test_chaos_sees_sub_and_watch_that_were_created_at_import_time(tmp_path):
    (tmp_path / "test_app.py").write_text(AT_IMPORT_TIME, "utf-8")
    variables = {
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": "raftcoord.testing.pytest_plugin",
        "RAFTCOORD_ADDRESS": "127.0.0.1:1",  # the handles need an address, but nothing connects to it
    }
    command = [sys.executable, "-m", "pytest", "--assert=plain", "--raftcoord-seed=1"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | variables, check=True)


@pytest.mark.raftcoord_seeds(3)
def test_topic_subscriber_that_keeps_up_gets_every_message(raftcoord_chaos):
    def publish():
        while (number := (status := Pub("t").status()).next_offset - status.first_offset) < 8:
            time.sleep(0.3)
            Pub("t").put(number)

    def subscribe():
        sub = Sub("t", "start")
        assert [sub.get() for _ in range(8)] == list(range(8))
        Variable("done").set(True)

    raftcoord_chaos.run(publish, subscribe, kinds=["leader_crash", "leader_partition", "slow_network"])
    assert Variable("done").get(default=False)
