"""Holders that keep the GIL for many TTLs in the middle of a read-modify-write, with default options.

The counter is a plain file, so only the lock protects it. `make busy-holders` runs pauses of two minutes.
"""

import os
import subprocess
import sys

import pytest

from raftcoord import Client, LocalCluster, Lock

IS_FULL_SIZE = bool(os.environ.get("RAFTCOORD_TEST_FULL_SIZE"))
TTL_S, PAUSE_S = (10, 120) if IS_FULL_SIZE else (2, 5)  # the full size has the default TTL
TASKS = 3 if IS_FULL_SIZE else 2
AS_PID_1 = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")

INCREMENT = """
import ctypes, os, pathlib, sys

counter, pause_s, ttl_s = pathlib.Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])

def increment(lock, announce):
    with lock:
        number = int(counter.read_text())
        announce()
        ctypes.PyDLL(None).sleep(pause_s)
        counter.write_text(str(number + 1))
"""

DASK_JOB = """
import signal, time, distributed, raftcoord.dask

holders = counter.with_name("holders")

def task(number):
    def announce():
        with holders.open("a") as file:
            print(os.getpid(), file=file)

    increment(distributed.Lock("counter"), announce)

holders.touch()
options = {"dashboard_address": "127.0.0.1:0", "scheduler_port": 0}
with distributed.Client(n_workers=2, threads_per_worker=1, **options) as dask:
    address = os.environ["RAFTCOORD_ADDRESS"]
    dask.register_plugin(raftcoord.dask.RaftcoordPlugin(address, session_ttl=ttl_s, redirect=True))
    futures = dask.map(task, range(int(sys.argv[4])))
    while not holders.read_text() and not any(future.done() for future in futures):
        time.sleep(0.05)
    time.sleep(pause_s / 2)  # by now, the first holder depends on its keeper
    os.kill(int(holders.read_text().split()[0]), signal.SIGKILL)
    dask.gather(futures)
"""

CONTAINER = """
import raftcoord

with raftcoord.Client(session_ttl=ttl_s):
    increment(raftcoord.Lock("counter"), lambda: print(os.getpid(), flush=True))
"""

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has keepers")]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(3 if IS_FULL_SIZE else 1) as started:
        yield started


@pytest.fixture
def counter(tmp_path, cluster, monkeypatch):
    monkeypatch.setenv("RAFTCOORD_ADDRESS", cluster.address)
    monkeypatch.setenv("DASK_TEMPORARY_DIRECTORY", str(tmp_path))
    (tmp_path / "counter").write_text("0")
    return tmp_path / "counter"


def python(program, counter):
    return [sys.executable, "-c", INCREMENT + program, *map(str, (counter, PAUSE_S, TTL_S, TASKS))]


def test_dask_job_of_busy_lock_holders_has_right_sum_after_worker_is_killed(counter):
    subprocess.run(python(DASK_JOB, counter), check=True)
    assert int(counter.read_text()) == TASKS
    assert (
        len(counter.with_name("holders").read_text().split()) == TASKS + 1
    )  # only the killed task ran twice


def test_busy_lock_holder_that_is_pid_1_loses_no_update(counter, cluster):
    if subprocess.run([*AS_PID_1, "true"], capture_output=True).returncode:
        pytest.skip("only root can create namespaces")
    with subprocess.Popen([*AS_PID_1, *python(CONTAINER, counter)], stdout=subprocess.PIPE) as container:
        try:
            assert container.stdout.readline() == b"1\n"
            with Client(cluster, pause_max=0, set_as_default=False) as client, Lock("counter", client=client):
                counter.write_text(str(int(counter.read_text()) + 1))
            assert container.wait(PAUSE_S + 30) == 0
        finally:
            container.kill()
    assert int(counter.read_text()) == 2
