"""The blocking `Queue.work` in real processes: Ctrl-C, forks, gevent, and the end of the main thread."""

import subprocess
import sys

import pytest

from raftcoord import Client, LocalCluster, Queue

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks safely beside threads"),
]

HEAD = """
import os, signal, sys, threading, time
from raftcoord import Client, Queue

jobs = Queue(sys.argv[2], client=Client(sys.argv[1]))
"""


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1) as started:
        yield started


@pytest.fixture
def run(cluster, tmp_path):
    """Run a script on four jobs. Return the deliveries of those that it leaves."""

    def run(script, before=""):
        jobs.put_many(range(4))
        command = [sys.executable, "-Wignore", "-c", before + HEAD + script, cluster.address, jobs.name]
        result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert (result.returncode, result.stderr, jobs.claimed()) == (0, "", [])
        return {item.value: item.deliveries for item in jobs.items()}

    with Client(cluster.address):
        jobs = Queue(tmp_path.name)
        yield run


@pytest.mark.parametrize(("concurrency", "left"), [(1, [0, 1, 2, 3]), (2, [2, 3])])
def test_ctrl_c_interrupts_an_inline_job_and_waits_for_threads(run, concurrency, left):
    script = f"""
def interrupt(*_):
    interrupted.append(True)
    raise KeyboardInterrupt

def handle(claim):
    if together.wait() == 0:
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    while not interrupted:
        time.sleep(0.01)
    time.sleep(0.2)
    claim.extend()  # it is still held

together, interrupted = threading.Barrier({concurrency}), []
signal.signal(signal.SIGINT, interrupt)
try:
    jobs.work(handle, concurrency={concurrency})
except KeyboardInterrupt:
    jobs.client.close()
"""
    assert run(script) == dict.fromkeys(left, 0)


@pytest.mark.parametrize("concurrency", [1, 2])
@pytest.mark.parametrize("ending", ["sys.exit()", "return"])
def test_forked_child_of_a_handler_settles_nothing(run, concurrency, ending):
    script = f"""
def handle(claim):
    with forking:
        if not (child := os.fork()):
            {ending}
        assert os.waitpid(child, 0)[1] == 0
    claim.extend()
    done.append(claim.value)

forking, done = threading.Lock(), []
jobs.work(handle, concurrency={concurrency}, timeout=0)
assert sorted(done) == [0, 1, 2, 3], done
"""
    assert run(script) == {}


def test_worker_outlives_the_main_thread(run):
    script = """
def handle(claim):
    time.sleep(0.1)

threading.Thread(target=jobs.work, args=[handle], kwargs={"concurrency": 2, "timeout": 0}).start()
"""
    assert run(script) == {}


def test_jobs_are_greenlets_under_gevent(run):
    pytest.importorskip("gevent")
    script = """
def handle(claim):
    together.wait(60)
    assert native_ident() == main

native_ident = gevent.monkey.get_original("_thread", "get_ident")
together, main = threading.Barrier(4), native_ident()
jobs.work(handle, concurrency=4, timeout=0)
"""
    assert run(script, before="import gevent.monkey; gevent.monkey.patch_all()") == {}
