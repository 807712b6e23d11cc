"""LocalCluster with real processes: its controls work, and nothing outlives the owning process."""

import contextlib
import os
import random
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftcoord import Client, Pub, Sub, TopicDeleted
from raftcoord.admin.observer import ObserveError
from raftcoord.local.cluster_directory import ClusterDirectory
from raftcoord.local.lifeline import Lifeline
from raftcoord.local.local_cluster import LocalCluster, LocalClusterError
from raftcoord.local.ports import reserve
from raftcoord.local.replica_process import ProcessState, ReplicaProcess
from tests.integration.processes import is_alive
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

OWNER = """
import os, sys, time
from raftcoord.local.local_cluster import LocalCluster

cluster = LocalCluster(2, *sys.argv[1:])
cluster.pause(0)  # a paused replica cannot notice that its lifeline closed
child = os.fork()
if child == 0:
    time.sleep(600)
    os._exit(0)
print("child", child, flush=True)
print("replicas", *(cluster.pid(index) for index in range(2)), flush=True)
print("folder", os.readlink(f"/proc/{cluster.pid(0)}/cwd"), flush=True)
print("ports", *(address.rpartition(":")[2] for address in cluster.addresses), flush=True)
print("ready", flush=True)
time.sleep(600)
"""


@pytest.fixture
def healthy(raftcoord_cluster: LocalCluster) -> LocalCluster:
    raftcoord_cluster.heal()
    return raftcoord_cluster


def can_listen(port: int) -> bool:
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind(("127.0.0.1", port))
            listener.listen()
        except OSError:
            return False
    return True


def ports_of(cluster: LocalCluster) -> list[int]:
    return [int(address.rpartition(":")[2]) for address in cluster.addresses]


def test_local_cluster_close_frees_processes_ports_and_files() -> None:
    with LocalCluster(2) as cluster:
        pids = [cluster.pid(index) for index in range(2)]
        directory = Path(os.readlink(f"/proc/{pids[0]}/cwd")).parent
        statuses = cluster.statuses()
        leader = cluster.leader()
        assert cluster.replicas == 2
        assert cluster.address.count(":") == 2
        assert {status["leader"] for status in statuses.values()} == {statuses[leader]["name"]}
    assert not [pid for pid in pids if pid is not None and is_alive(pid)]
    assert not directory.exists()
    assert all(map(can_listen, ports_of(cluster)))
    cluster.close()
    with pytest.raises(LocalClusterError, match="closed"):
        cluster.kill(0)


@pytest.mark.parametrize(
    ("owner", "step"), [(ReplicaProcess, "wait_stopped"), (ReplicaProcess, "kill"), (Lifeline, "close")]
)
def test_interrupted_local_cluster_close_still_frees_resources(
    owner: type, step: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        monkeypatch.undo()
        raise KeyboardInterrupt

    cluster = LocalCluster(1, tmp_path)
    pid, ports = cluster.pid(0), ports_of(cluster)
    assert pid is not None
    monkeypatch.setattr(owner, step, interrupt)
    with pytest.raises(KeyboardInterrupt):
        cluster.close()
    if step != "wait_stopped":  # the interrupt came while resources were being released
        cluster.close()
    assert not is_alive(pid)
    assert all(map(can_listen, ports))
    directory = ClusterDirectory(tmp_path)
    directory.claim()
    directory.close()


@pytest.mark.parametrize("kept", [False, True])
def test_local_cluster_is_cleaned_up_when_owner_is_killed(kept: bool, tmp_path: Path) -> None:
    arguments = [str(tmp_path / "data")] if kept else []
    owner = subprocess.Popen(
        [sys.executable, "-c", OWNER, *arguments], stdout=subprocess.PIPE, text=True, start_new_session=True
    )
    assert owner.stdout is not None
    reported = {}
    with owner, contextlib.ExitStack() as undo:
        undo.callback(owner.kill)
        for line in owner.stdout:
            key, *words = line.split()
            reported[key] = words
            if key == "child":
                undo.callback(os.kill, int(words[0]), signal.SIGKILL)
            if key == "ready":
                break
        assert "ready" in reported
        owner.kill()
        pids = list(map(int, reported["replicas"]))
        # The forked child stays alive throughout, and must not hold on to any of the cluster's resources.
        assert eventually(lambda: not any(map(is_alive, pids)))
        assert eventually(lambda: kept or not Path(reported["folder"][0]).parent.exists())
        assert eventually(lambda: all(can_listen(int(port)) for port in reported["ports"]))
        assert is_alive(int(reported["child"][0]))
    if kept:
        with LocalCluster(2, tmp_path / "data") as cluster:
            assert cluster.leader() in range(2)


def test_local_cluster_refuses_to_start_in_frozen_executable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(LocalClusterError, match=r"frozen application .* RAFTCOORD_ADDRESS"):
        LocalCluster(1).close()


def test_local_cluster_is_cleaned_up_when_owner_dies_during_startup(tmp_path: Path) -> None:
    seed = random.randrange(2**32)
    rng = random.Random(seed)
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    for _ in range(3):
        with subprocess.Popen(
            [sys.executable, "-c", OWNER], stdout=subprocess.DEVNULL, env=environment
        ) as owner:
            time.sleep(rng.uniform(0.1, 0.8))
            owner.kill()
    assert eventually(lambda: not list(tmp_path.iterdir())), f"seed {seed}"
    assert eventually(lambda: not any(str(tmp_path) in line for line in command_lines())), f"seed {seed}"


def command_lines() -> list[str]:
    lines = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            lines.append(path.read_bytes().replace(b"\0", b" ").decode("utf-8", "replace"))
    return lines


def test_local_cluster_replaces_killed_leader_which_rejoins_on_restart(healthy: LocalCluster) -> None:
    killed = healthy.leader()
    term = healthy.status(killed)["term"]
    healthy.kill(killed)
    assert healthy.state(killed) is ProcessState.DOWN
    with pytest.raises(ObserveError, match="refused"):
        healthy.status(killed)
    successor = healthy.leader()
    assert successor != killed
    assert healthy.status(successor)["term"] > term
    addresses = healthy.addresses
    healthy.restart(killed)
    healthy.wait_ready()
    assert healthy.addresses == addresses
    assert healthy.status(killed)["leader"] == healthy.status(successor)["leader"]


def test_local_cluster_stop_of_leader_moves_leadership(healthy: LocalCluster) -> None:
    stopped = healthy.leader()
    healthy.stop(stopped)
    assert healthy.leader() != stopped
    assert "transfer_done" in healthy.logs(stopped) or "stopped" in healthy.logs(stopped)


def test_local_cluster_replaces_paused_leader_which_resumes_as_follower(healthy: LocalCluster) -> None:
    paused = healthy.leader()
    healthy.pause(paused)
    assert healthy.state(paused) is ProcessState.PAUSED
    successor = healthy.leader()
    assert successor != paused
    with pytest.raises(ObserveError, match="no response"):
        healthy.status(paused, timeout=0.1)
    healthy.resume(paused)
    healthy.wait_ready()
    assert healthy.status(paused)["role"] == "follower"


def test_subscription_raises_topic_deleted_when_new_cluster_reuses_port() -> None:
    with LocalCluster(1) as earlier:
        client = Client(earlier.address, session_ttl="1s", set_as_default=False)
        publisher = Pub("news", client)
        subscription = Sub("news", client=client)
        publisher.put_many(range(100))
        assert [subscription.get(timeout=60) for _ in range(100)] == list(range(100))
    with LocalCluster(1, port=ports_of(earlier)[0]), client:
        publisher.put("first of the new cluster")
        with pytest.raises(TopicDeleted):
            subscription.get(timeout=60)


def test_local_cluster_reports_why_replica_failed_to_start() -> None:
    with pytest.raises(LocalClusterError, match=r"(?s)exited with code 2.*heartbeat_ms"):
        LocalCluster(1, heartbeat_ms=-1)


@pytest.mark.parametrize(
    ("arguments", "options", "error", "text"),
    [
        ((0,), {}, ValueError, "between 1 and 9"),
        ((10,), {}, ValueError, "between 1 and 9"),
        ((3,), {"listen": "127.0.0.1:1"}, TypeError, "cannot set listen: managed by LocalCluster"),
        ((3, "/proc/nowhere"), {}, LocalClusterError, "cannot use the directory"),
    ],
)
def test_local_cluster_rejects_invalid_arguments(
    arguments: tuple[object, ...], options: dict[str, object], error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        LocalCluster(*arguments, **options)  # type: ignore[arg-type]


def test_local_cluster_error_names_port_in_use() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(LocalClusterError, match=f"cannot use port {port}"):
            LocalCluster(1, port=port)


def test_concurrent_local_clusters_get_distinct_ports() -> None:
    (free,) = reserve([0])
    free.close()
    port = free.port
    with ThreadPoolExecutor(3) as pool, contextlib.ExitStack() as ending:
        made = list(pool.map(lambda _: LocalCluster(1, port_preferred=port), range(3)))
        for cluster in made:
            ending.enter_context(cluster)
        identities = {cluster.status(0)["identity"] for cluster in made}
        assert len({cluster.address for cluster in made}) == len(identities) == 3
        assert port in {ports_of(cluster)[0] for cluster in made}
        owner = next(cluster for cluster in made if ports_of(cluster) == [port])
        owner.kill(0)
        with pytest.raises(LocalClusterError, match=f"cannot use port {port}"):
            LocalCluster(1, port=port)


def test_local_cluster_readiness_ignores_other_cluster_on_its_ports(
    healthy: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalCluster(1) as cluster:
        with monkeypatch.context() as patching:  # as if the other cluster had bound the port first
            patching.setattr(cluster, "_client_ports", healthy._client_ports[:1])
            with pytest.raises(ObserveError, match="the replica at this address belongs to another cluster"):
                cluster.status(0)
            with pytest.raises(LocalClusterError, match="not ready"):
                cluster.wait_ready(0.3)
        cluster.wait_ready()


def test_local_cluster_data_directory_is_exclusive_and_reusable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcoord.local.cluster_directory.LOCK_WAIT_S", 0.1)
    with LocalCluster(1, tmp_path) as first:
        identity = first.status(0)["identity"]
        address = first.address
        with pytest.raises(LocalClusterError, match=r"the directory .* is in use by another cluster"):
            LocalCluster(1, tmp_path)
    with LocalCluster(1, tmp_path) as again:
        assert again.status(0)["identity"] == identity
        assert again.address == address
    with pytest.raises(LocalClusterError, match="contains a cluster of size 1, not 3"):
        LocalCluster(3, tmp_path)


def test_forked_child_cannot_close_or_kill_local_cluster(healthy: LocalCluster) -> None:
    with ThreadPoolExecutor(1) as other:  # another thread holds the cluster's lock during the fork
        other.submit(healthy._lock.acquire).result()
        child = os.fork()
        if child:
            other.submit(healthy._lock.release).result()
    if child == 0:
        signal.alarm(20)
        with contextlib.suppress(BaseException):
            healthy.close()
            try:
                healthy.kill(0)
            except LocalClusterError:
                os._exit(7)
        os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    assert [healthy.state(index) for index in range(3)] == [ProcessState.RUNNING] * 3


def test_pytest_plugin_imports_no_other_modules() -> None:
    script = """
import sys, pytest, raftcoord
before = set(sys.modules)
import raftcoord.testing.pytest_plugin
print(*sorted(set(sys.modules) - before))
"""
    loaded = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout
    assert loaded.split() == ["raftcoord.testing", "raftcoord.testing.pytest_plugin"]


@pytest.mark.parametrize(
    ("is_temporary", "options", "segment_bytes"),
    [(True, {}, 4 * 2**20), (True, {"segment_bytes": 2**21}, 2**21), (False, {}, 16 * 2**20)],
)
def test_only_temporary_cluster_defaults_to_small_segments(
    tmp_path: Path, is_temporary: bool, options: dict[str, int], segment_bytes: int
) -> None:
    with LocalCluster(1, None if is_temporary else tmp_path, **options) as cluster:
        segments = cluster._directory.path.glob("*/data/journal/*.log")
        assert max(segment.stat().st_size for segment in segments) == segment_bytes
