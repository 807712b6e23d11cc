"""The examples of the Dask guide and the README give the right total through faults."""

import ctypes
import itertools
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from distributed import Client

import raftcoord
from raftcoord.dask import Lock, RaftcoordPlugin, Variable
from tests.dask.dask_world import start_dask
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[2] / "docs/integrations/dask.md"
TTL_S = 2
BEFORE_READ, BEFORE_WRITE, BEFORE_RELEASE = 1, 3, 4  # counts of executed lines


def pausing(function, moments, directory):
    """Make the first attempt of task x pause its whole process after x lines, if x is in `moments`."""

    def task(x):
        lines, marker = itertools.count(), directory / str(x)

        def trace(frame, event, _):
            if event == "line" and next(lines) == x and x in moments and not marker.exists():
                marker.touch()
                ctypes.PyDLL(None).sleep(TTL_S + 1)  # holds the GIL
            return trace if frame.f_code is function.__code__ else None

        sys.settrace(trace)
        try:
            function(x)
        finally:
            sys.settrace(None)

    return task


def total_of(example, client, moments, directory):
    directory.mkdir()
    definition, calls = example.split("\n\n\n")
    printed = []
    names = {"client": client, "Lock": Lock, "Variable": Variable, "print": printed.append}
    exec(definition, names)
    exec(calls, names | {"add_square": pausing(names["add_square"], moments, directory)})
    assert {int(path.name) for path in directory.iterdir()} == moments
    return printed[0]


def test_first_example_counts_each_task_once(raftcoord_cluster, name, tmp_path, monkeypatch):
    monkeypatch.setenv(
        "RAFTCOORD_PAUSE_MAX", "0"
    )  # so that a pause costs the lock, as a frozen worker's does
    example = re.search(r"(def add_square.*?)```", GUIDE.read_text("utf-8"), re.DOTALL)[1]
    with start_dask(processes=True, threads_per_worker=1) as cluster, Client(cluster) as client:
        client.register_plugin(RaftcoordPlugin(raftcoord_cluster, TTL_S, namespace=name))
        assert total_of(example, client, {BEFORE_READ, BEFORE_WRITE, BEFORE_RELEASE}, tmp_path / "a") == 285
        not_idempotent = example.replace("not in counted", "not in []")
        assert total_of(not_idempotent, client, {BEFORE_RELEASE}, tmp_path / "b") > 285


def test_readme_program_counts_every_page_through_a_leader_kill(raftcoord_cluster, name, tmp_path):
    def wait_for_a_task():
        assert eventually(lambda: any(info.waiting for info in store.names()) or program.poll(), 300)

    readme, script = (GUIDE.parents[2] / "README.md").read_text("utf-8"), tmp_path / "pages.py"
    script.write_text(re.search(r"```python\n(from dask.*?)```", readme, re.DOTALL)[1], "utf-8")
    variables = {"RAFTCOORD_ADDRESS": raftcoord_cluster.address, "DASK_RAFTCOORD__NAMESPACE": name}
    options = {"env": os.environ | variables, "stdout": subprocess.PIPE, "text": True}
    raftcoord_cluster.heal()
    with raftcoord.Client(raftcoord_cluster.address, namespace=name, session_ttl=60) as store:
        lock = raftcoord.Lock("total")
        lock.acquire()
        with subprocess.Popen([sys.executable, script], **options) as program:
            try:
                wait_for_a_task()
                lock.release()
                with lock:  # after the waiting tasks, so the kill comes in the middle of the job
                    assert raftcoord.Variable("total").get() > 0
                    raftcoord_cluster.kill(raftcoord_cluster.leader())
                assert program.communicate(timeout=300)[0] == "100\n"
                assert program.returncode == 0
            finally:
                program.kill()
                raftcoord_cluster.heal()
