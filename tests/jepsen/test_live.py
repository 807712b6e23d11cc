"""`python -m jepsen_tests live` against real clusters."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from jepsen_tests.__main__ import main
from jepsen_tests.history import calls_of, read_events
from jepsen_tests.hosts.network import missing_tools
from jepsen_tests.hosts.replica import ROOT
from jepsen_tests.live.timeline import Timeline
from jepsen_tests.releases import PREVIOUS, is_in_git_history
from jepsen_tests.run import analyze
from raftcoord import Admin, Barrier, Client, LocalCluster, Queue, Variable
from raftcoord.local.ports import ReservedPort
from tests.jepsen.live_process import WAIT_S, LiveProcess

pytestmark = pytest.mark.slow

RATE = 30
TTL_MS = 12_000  # longer than any TTL that a client requests
_NAMESPACES = ("unshare", "--net", "--mount", "nft", "add", "table", "inet", "probe")
HAS_NAMESPACES = not missing_tools() and subprocess.run(_NAMESPACES, capture_output=True).returncode == 0
HAS_RELEASE = is_in_git_history(PREVIOUS)


def contents(cluster: LocalCluster) -> list[Any]:
    """Return the name, revision and size of every object in the cluster that outlives its clients."""
    with Client(cluster.address, token=cluster.token, set_as_default=False) as client:
        infos = [info for info in client.names() if info.kind != "limit"]
        return [(info.name, info.kind, info.revision, info.size_bytes) for info in infos]


def beside_neighbours(directory: Path) -> None:
    """Run every workload with a token that could harm neighbours, whose objects have the workloads' names."""
    with LocalCluster(
        1, host="127.0.0.1", limits={"session_ttl_ms_min": TTL_MS, "session_ttl_ms_default": TTL_MS}
    ) as cluster:
        for namespace in (False, "app"):
            with Client(
                cluster.address, token=cluster.token, namespace=namespace, set_as_default=False
            ) as own:
                for group in "01":
                    Variable(f"register{group}.0", client=own).set("mine")
                    Queue(f"queue{group}.0", client=own).put("job")
        before = contents(cluster)
        settings = {"address": cluster.address, "token": cluster.token or "", "namespace": "app"}
        with LiveProcess(directory, f"--workload mixed --rate {RATE}", "nohup", **settings) as live:
            live.wait_for("Cause faults now")
            live.send_signal(signal.SIGHUP)
            first = cluster.status(0)["commit_index"]
            live.wait_for_successes(120)
            entries = cluster.status(0)["commit_index"] - first
            live.press_ctrl_c()
            results = live.results()
        assert not results["problems"], live.output
        assert contents(cluster) == before
        assert entries < 1.3 * RATE * results["settings"]["time_limit_s"]
        calls = calls_of(read_events(live.run / "history.jsonl"))
        periods_ms = [call.value for call in calls if call.f == "drain_schedule_finally"]
        assert sum(1000 / period_ms for period_ms in periods_ms) <= RATE / 10
        assert len({call.client for call in calls}) == 6  # every client took part, and the final read ran
        last_at = max(call.called_at for call in calls if not call.is_final)
        assert min(call.called_at for call in calls if call.is_final) - last_at > TTL_MS * 1e6
        secret = (cluster.token or "")[-16:].encode()
        assert not [path for path in directory.rglob("*") if path.is_file() and secret in path.read_bytes()]


def without_recovery(directory: Path) -> None:
    with LocalCluster(1, host="127.0.0.1") as cluster:
        settings = {"address": cluster.address, "token_file": "token"}  # a relative path
        (directory / "token").write_text(
            Admin(cluster.address, secret=cluster.secret).add_token("t", write=["jepsen/"])
        )
        with LiveProcess(directory, "--recovery 1", **settings) as live:
            live.wait_for_successes(20)
            cluster.kill(0)
            live.wait_for("no leader, OUTAGE for")
            live.press_ctrl_c()
            results = live.results()
        assert "UNKNOWN: The run is inconclusive: the cluster did not recover within 1 s" in live.output
        assert any(one["name"] == "outage" and "until the end" in one["text"] for one in results["faults"])
        cluster.restart(0)
        assert contents(cluster)
        _, *arguments = shlex.split(results["doubts"][1].rpartition("with: ")[2])
        environment = {**os.environ, "RAFTCOORD_TOKEN_FILE": str(directory / "token")}
        environment.pop("RAFTCOORD_TOKEN", None)
        subprocess.run(
            [sys.executable, "-m", "raftcoord.cli", *arguments, "--yes"], env=environment, check=True
        )
        assert not contents(cluster)


def interrupted_twice(directory: Path) -> None:
    with LocalCluster(1, host="127.0.0.1") as cluster:
        with LiveProcess(
            directory, "--workload queue", address=cluster.address, token=cluster.token or ""
        ) as live:
            live.wait_for_successes(20)
            [namespace] = re.findall(r"--namespace (\S+)", live.output)
            with Client(
                cluster.address, token=cluster.token, namespace=namespace, set_as_default=False
            ) as client:
                Barrier(2, "broken", client=client).abort()  # it outlives every session
            live.press_ctrl_c()
            live.wait_for("Press Ctrl-C again")
            live.send_signal(signal.SIGTERM)
            assert live.results()["verdict"] == "UNKNOWN"
        assert "UNKNOWN: The run is inconclusive: the run was interrupted twice" in live.output
        assert not contents(cluster)


def in_network_namespaces(directory: Path) -> None:
    if HAS_NAMESPACES and HAS_RELEASE:
        command = [sys.executable, "-m", "tests.jepsen.namespaced_drill", str(directory)]
        ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=2 * WAIT_S)
        assert ended.returncode == 0, ended.stderr


Drills = dict[Callable[[Path], None], Future[None]]


@pytest.fixture(scope="module")
def drills(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Drills]:
    """Run the drills concurrently, because they mostly sleep."""
    with ThreadPoolExecutor(3) as threads:
        yield {
            drill: threads.submit(drill, tmp_path_factory.mktemp("live"))
            for drill in (in_network_namespaces, beside_neighbours, without_recovery, interrupted_twice)
        }


class TestRefusal:
    @pytest.fixture(autouse=True)
    def _clean_environment(self, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
        for name in ("ADDRESS", "NAMESPACE", "TOKEN", "TOKEN_FILE"):
            monkeypatch.delenv(f"RAFTCOORD_{name}", raising=False)
        monkeypatch.chdir(tmp_path)

    def refusal(self, capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
        assert main(["live", *arguments]) == 2
        assert not Path("jepsen_runs").exists()
        return capsys.readouterr().err

    def test_live_run_needs_reachable_address(
        self, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
    ) -> None:
        assert "RAFTCOORD_ADDRESS is not set" in self.refusal(capsys)
        monkeypatch.setattr("jepsen_tests.live.deployment.TIMEOUT_S", 0.2)
        with contextlib.closing(ReservedPort()) as port:
            monkeypatch.setenv("RAFTCOORD_ADDRESS", port.address)
            assert f"cannot reach a leader at {port.address}" in self.refusal(capsys)

    def test_live_run_needs_valid_address_file(
        self, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
    ) -> None:
        monkeypatch.setenv("RAFTCOORD_ADDRESS_FILE", "addresses")
        assert "No such file" in self.refusal(capsys)
        Path("addresses").write_text("not an address")
        assert "RAFTCOORD_ADDRESS_FILE" in self.refusal(capsys)

    def test_live_run_needs_token_for_its_prefix_and_empty_directory(
        self, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
    ) -> None:
        with LocalCluster(1, host="127.0.0.1") as cluster:
            monkeypatch.setenv("RAFTCOORD_ADDRESS", cluster.address)
            other = Admin(cluster.address, secret=cluster.secret).add_token("other", write=["other/"])
            for token in ("", other):
                monkeypatch.setenv("RAFTCOORD_TOKEN", token)
                assert "raftcoord token add drill --write jepsen/" in self.refusal(capsys)
            monkeypatch.setenv("RAFTCOORD_TOKEN", other[:-3])
            assert "invalid token" in self.refusal(capsys)
            monkeypatch.setenv("RAFTCOORD_TOKEN", cluster.token or "")
            Path("earlier").touch()
            assert "is not empty" in self.refusal(capsys, "--folder", ".")

    @pytest.mark.parametrize("rate", ["0", "-1", "inf", "nan", "fast"])
    def test_live_run_needs_positive_rate(self, rate: str) -> None:
        with pytest.raises(SystemExit, match="2"):
            main(["live", f"--rate={rate}"])


def test_crashed_live_run_cleans_up_and_is_never_valid(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def crash_once_clients_have_written(*_: object) -> list[object]:
        events = (event for path in tmp_path.glob("client-*.jsonl") for event in read_events(path))
        if any(event["type"] == "ok" and event["f"] == "write" for event in events):
            raise KeyError("uptime_s")
        return []

    monkeypatch.setattr(Timeline, "add_statuses", crash_once_clients_have_written)
    with LocalCluster(1, host="127.0.0.1") as cluster:
        monkeypatch.setenv("RAFTCOORD_ADDRESS", cluster.address)
        monkeypatch.setenv("RAFTCOORD_TOKEN", cluster.token or "")
        with pytest.raises(KeyError):
            main(["live", "--folder", str(tmp_path)])
        assert not contents(cluster)
    assert "inconclusive: the run crashed (KeyError)" in analyze(tmp_path).headline


def test_live_run_keeps_to_its_namespace_and_rate_and_leaves_nothing(drills: Drills) -> None:
    drills[beside_neighbours].result()


def test_live_run_is_unknown_with_cleanup_command_if_cluster_never_returns(drills: Drills) -> None:
    drills[without_recovery].result()


def test_live_run_interrupted_twice_is_unknown_and_cleans_up(drills: Drills) -> None:
    drills[interrupted_twice].result()


@pytest.mark.skipif(not HAS_NAMESPACES, reason="needs network namespaces")
@pytest.mark.skipif(not HAS_RELEASE, reason="needs the full Git history")
def test_live_run_is_valid_through_partition_and_upgrade_and_invalid_after_rollback(drills: Drills) -> None:
    drills[in_network_namespaces].result()
