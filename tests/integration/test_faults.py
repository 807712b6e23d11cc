"""Paused and killed clients and replicas: held objects are released, and no stale data is served."""

import signal
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from raftcoord import Client, Lock, Queue, Variable
from raftcoord.client.states import ClientState
from raftcoord.local.local_cluster import LocalCluster
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import Code, LockLost
from raftcoord.protocol.values import pack_name, pack_value
from tests.integration.raw_session import RawSession
from tests.support.waiting import eventually

TTL_S = 1.0
WAIT_S = 60.0  # generous: it only guards against hangs

GETTER = """
import sys
from raftcoord import Client, Queue

with Client(sys.argv[1], session_ttl=float(sys.argv[2])) as client:
    print("connected", Queue("jobs", client=client).qsize(), flush=True)
    print("got", Queue("jobs", client=client).get(), flush=True)
"""


@pytest.fixture
def cluster(raftcoord_cluster: LocalCluster) -> LocalCluster:
    raftcoord_cluster.heal()
    return raftcoord_cluster


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.address) as client:  # a longer TTL would delay failover from a silent leader
        yield client


def start_script(script: str, cluster: LocalCluster) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", script, cluster.address, str(TTL_S)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def read_words(process: subprocess.Popen[str]) -> list[str]:
    assert process.stdout is not None
    return process.stdout.readline().split()


def test_queue_redelivers_item_if_client_is_killed_during_get(cluster: LocalCluster, client: Client) -> None:
    jobs = Queue("jobs", client=client)
    with start_script(GETTER, cluster) as getter:
        try:
            assert read_words(getter) == ["connected", "0"]
            assert eventually(lambda: cluster.status(cluster.leader())["waiters"] == 1)
            getter.send_signal(signal.SIGSTOP)
            jobs.put("first")
            jobs.put("second")
            assert jobs.qsize() == 1  # "first" is in flight to the getter
        finally:
            getter.kill()
    assert jobs.get(timeout=WAIT_S) == "second"  # a dead session's loan may be overtaken
    assert jobs.get(timeout=WAIT_S) == "first"


def test_client_reports_lock_lost_when_cluster_is_unreachable_past_ttl(cluster: LocalCluster) -> None:
    lost = threading.Event()
    with Client(cluster.address, session_ttl=TTL_S) as client:
        lock = Lock("cut-off", client=client, on_lost=lost.set)
        assert lock.acquire()
        for index in range(3):
            cluster.pause(index)
        assert lost.wait(WAIT_S)
        assert client.state is ClientState.LOST
        with pytest.raises(LockLost):
            lock.fence  # noqa: B018 - the access itself is what raises
        for index in range(3):
            cluster.resume(index)
        cluster.wait_ready()
        with pytest.raises(LockLost):
            lock.release()


def test_deposed_leader_serves_no_stale_reads_or_locks_after_pause(
    cluster: LocalCluster, client: Client
) -> None:
    name, lock_name = pack_name("watched"), pack_name("guarded")
    variable, lock = Variable("watched", client=client), Lock("guarded", client=client)
    variable.set("old")
    old_leader = cluster.leader()
    with RawSession(cluster.addresses[old_leader]) as raw:
        cluster.pause(old_leader)
        # These requests sit in the paused leader's socket buffer until it resumes.
        raw.send(1, variables.Get(name, wait=False))
        raw.send(2, locks.Acquire([lock_name], wait=False))
        raw.send(3, variables.Set(name, pack_value("from the past")))
        raw.send_control(-1, "keep_alive")
        variable.set("new", timeout=WAIT_S)
        assert lock.acquire(timeout=WAIT_S)
        assert cluster.leader() != old_leader
        cluster.resume(old_leader)
        answers = raw.receive_all()
    granted = [answer for answer in answers if answer[0] != 0 and answer[1] == Code.OK]
    assert not granted, answers
    assert variable.get() == "new"
    lock.release()
