"""Pickled blocks and `acquire` results, and the TTL of unpickled objects. See also `tests/contract`."""

import os
import pickle
import subprocess
import sys

import pytest

import raftcoord
from jepsen_tests import releases

pytestmark = pytest.mark.slow


def test_unpickled_block_keeps_its_mode_and_timeout_and_shares_its_handle(client):
    lock = raftcoord.RWLock("pickled")
    copy, read, write = pickle.loads(pickle.dumps((lock, lock.read(), lock.write(timeout=0))))  # noqa: S301
    with read as handle:
        assert handle is copy
        assert copy.status() == (0, 1, 0)
        with pytest.raises(raftcoord.CallTimeout), write:
            pass


class ImpatientLock(raftcoord.Lock):
    def hold(self):
        return super().hold(timeout=0)


def test_block_of_a_subclass_that_overrides_hold_is_unpickled(client):
    block = pickle.loads(pickle.dumps(ImpatientLock("subclass").hold()))  # noqa: S301
    with raftcoord.Lock("subclass"), pytest.raises(raftcoord.CallTimeout), block:
        pass


DECORATED = """
import functools, sys, cloudpickle, raftcoord.aio
with raftcoord.Client(sys.argv[1]):
    lock = raftcoord.Lock("decorated")

    def rows():
        yield lock.locked()

    task = functools.wraps(rows)(lambda: all(rows()))  # the check for a hidden generator travels too
    sys.stdout.buffer.write(cloudpickle.dumps(lock.hold(timeout=60)(task)))
"""
LOAD_TWICE = """
import pickle, sys, cloudpickle
task = pickle.load(sys.stdin.buffer)
print(task(), pickle.loads(cloudpickle.dumps(task))())
"""


@pytest.mark.skipif(not releases.is_in_git_history("0.11.0"), reason="needs the Git history")
@pytest.mark.parametrize(  # a pickle of any release may have been stored
    ("release", "is_sender_older"), [("0.11.0", True), (releases.PREVIOUS, True), (releases.PREVIOUS, False)]
)
def test_decorated_task_runs_in_another_release_and_travels_on(cluster, tmp_path, release, is_sender_older):
    older = {"cwd": tmp_path, "env": {**os.environ, "PYTHONPATH": str(releases.unpack(release, tmp_path))}}
    sender, worker = (older, {}) if is_sender_older else ({}, older)
    task = subprocess.check_output([sys.executable, "-c", DECORATED, cluster.address], **sender)
    assert subprocess.check_output([sys.executable, "-c", LOAD_TWICE], input=task, **worker) == b"True True\n"


WORKER_TTLS = """
import multiprocessing, sys, raftcoord

def ttl_s(variable):
    variable.set(1)
    return variable.client.aio._cores.own.session.ttl_s

if __name__ == "__main__":
    address, other_name = sys.argv[1], sys.argv[1].replace("127.0.0.1", "localhost")
    elsewhere = raftcoord.Variable("ttl", raftcoord.Client(other_name, set_as_default=False))
    for ttl in "2s", "40s":
        with raftcoord.Client(address, session_ttl=ttl), multiprocessing.get_context("spawn").Pool(1) as pool:
            print(*pool.map(ttl_s, [raftcoord.Variable("ttl"), elsewhere]))
"""


def test_worker_adopts_only_a_longer_ttl_and_only_for_the_same_addresses(cluster, tmp_path):
    (program := tmp_path / "program.py").write_text(WORKER_TTLS)
    output = subprocess.check_output([sys.executable, program, cluster.address], text=True)
    assert output.split() == ["10.0", "10.0", "40.0", "10.0"]
