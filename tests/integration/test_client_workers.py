"""A `multiprocessing` worker's last operations take effect when it exits: gets, releases and publishes."""

import subprocess
import sys
from pathlib import Path

import pytest

import raftcoord
from raftcoord.local.local_cluster import LocalCluster

pytestmark = pytest.mark.slow


def output_of(*command: str | Path) -> str:
    """Run a program to completion and return its stdout."""
    ended = subprocess.run([sys.executable, *command], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
    return ended.stdout


PROGRAM = """
import multiprocessing, sys, threading, time
import raftcoord

ADDRESS, METHOD = sys.argv[1:]

def work():
    raftcoord.Client(ADDRESS, session_ttl="1h")
    raftcoord.Lock("held").acquire()
    raftcoord.Queue("jobs").get()
    threading.Thread(target=work_on).start()

def work_on():
    time.sleep(0.2)
    raftcoord.Queue("done").put("late")

if __name__ == "__main__":
    context = multiprocessing.get_context(METHOD)
    worker = context.Process(target=work)
    worker.start()
    worker.join()
    print(worker.exitcode)
"""


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_multiprocessing_worker_last_operations_take_effect_at_exit(
    cluster: LocalCluster, client: raftcoord.Client, tmp_path: Path, method: str
) -> None:
    jobs = raftcoord.Queue("jobs")
    jobs.put("job")
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    assert output_of(program, cluster.address, method) == "0\n"
    with raftcoord.Lock("held").hold("60s"):  # times out unless the worker closed its session
        assert raftcoord.Queue("done").get(timeout=0) == "late", "a worker thread was cut short"
    assert jobs.get(batch=True) == [], "an item was redelivered"


def test_forked_worker_flushes_dask_pub_messages_at_exit(cluster: LocalCluster) -> None:
    source = """
import multiprocessing, sys
from raftcoord import dask

def publish():
    messages = dask.Pub("news", address=sys.argv[1])
    for number in range(500):
        messages.put(number)

news = dask.Sub("news", address=sys.argv[1])
worker = multiprocessing.get_context("fork").Process(target=publish)
worker.start()
worker.join()
print(sum(news.get("60s") for _ in range(500)))
"""
    assert output_of("-c", source, cluster.addresses[0]) == "124750\n"


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_multiprocessing_worker_inherits_default_client_of_parent(
    cluster: LocalCluster, client: raftcoord.Client, tmp_path: Path, refused_address: str, method: str
) -> None:
    program = tmp_path / "program.py"
    program.write_text("""
import multiprocessing, sys
import raftcoord

NAMESPACE = "of the parent"

def work(levels):
    raftcoord.Variable("found").add()
    raftcoord.Variable((NAMESPACE, "found"), raftcoord.Client(namespace=False, set_as_default=False)).add()
    if levels:
        run(levels - 1)

def run(levels):
    worker = multiprocessing.Process(target=work, args=(levels,))
    worker.start()
    worker.join()

if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[2])
    raftcoord.Client(sys.argv[3])
    with raftcoord.Client(sys.argv[1], namespace=NAMESPACE):
        run(1)
        print(raftcoord.Variable("found").get("60s"))
        raftcoord.Variable("found").delete()
""")
    assert output_of(program, cluster.address, method, refused_address) == "4\n"
