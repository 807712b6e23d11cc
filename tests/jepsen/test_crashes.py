"""The runner records every unexpected exit of a replica, whichever method notices it first."""

import asyncio
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.hosts.replica import Replica
from raftcoord.local.lifeline import Lifeline

pytestmark = pytest.mark.slow

END_WAIT_S = 10
ENDS = [sys.executable, "-S", "-c", "raise SystemExit(7)"]
STAYS = [sys.executable, "-S", "-c", "import time; time.sleep(60)"]
CRASH = ["n1 exited unexpectedly with code 7"]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A one-replica cluster whose process only sleeps."""
    lifeline = Lifeline(None)
    cluster = Cluster(1, None, tmp_path, tmp_path, lifeline)
    cluster.replicas[0].launch.command = STAYS
    yield cluster
    cluster.close()
    lifeline.close()


def crash(replica: Replica) -> None:
    """Start a replica with a command that fails, and wait for it to exit."""
    replica.launch.command = ENDS
    replica.start()
    deadline = time.monotonic() + END_WAIT_S
    while replica.pid is not None and time.monotonic() < deadline:
        time.sleep(0.01)
    replica.launch.command = STAYS


@pytest.mark.parametrize(
    "meet",
    [
        Replica.poll_exit,
        Replica.start,
        Replica.kill,
        Replica.allow_exit,
        lambda replica: asyncio.run(replica.stop()),
        lambda replica: (replica.send_sigkill(), replica.kill()),
    ],
    ids=["look", "start", "kill", "excuse", "stop", "strike"],
)
def test_jepsen_records_replica_crash_whichever_method_notices_it(
    cluster: Cluster, meet: Callable[[Replica], object]
) -> None:
    crash(cluster.replicas[0])
    meet(cluster.replicas[0])
    cluster.close()
    assert cluster.crashes() == CRASH


def test_jepsen_kill_returns_false_for_already_crashed_replica(cluster: Cluster) -> None:
    [replica] = cluster.replicas
    crash(replica)
    assert not replica.kill()
    replica.start()
    assert replica.kill()


def test_jepsen_does_not_count_requested_exit_as_crash(cluster: Cluster) -> None:
    [replica] = cluster.replicas
    for end in (
        Replica.kill,
        lambda one: (one.send_sigkill(), one.kill()),
        lambda one: asyncio.run(one.stop()),
    ):
        replica.start()
        end(replica)
    assert cluster.crashes() == []


def test_jepsen_does_not_count_allowed_exit_as_crash_later(cluster: Cluster) -> None:
    [replica] = cluster.replicas
    replica.allow_exit()
    crash(replica)
    assert not replica.poll_exit()
    replica.allow_exit(for_s=0)
    assert replica.poll_exit()
    replica.start()
    assert cluster.crashes() == []


def test_jepsen_heal_does_not_hide_replica_crash(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jepsen_tests.hosts.cluster.READY_WAIT_S", 0)
    crash(cluster.replicas[0])
    with pytest.raises(TimeoutError):
        asyncio.run(cluster.heal())
    assert cluster.crashes() == CRASH


def test_jepsen_counts_external_sigkill_as_crash(cluster: Cluster) -> None:
    [replica] = cluster.replicas
    replica.start()
    assert replica._process is not None
    replica._process.send_signal(signal.SIGKILL)
    replica._process.wait(END_WAIT_S)
    cluster.close()
    assert cluster.crashes() == ["n1 exited unexpectedly with code -9"]
