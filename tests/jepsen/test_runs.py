"""End-to-end runs with real processes: on loopback, in namespaces, and interrupted."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from jepsen_tests.hosts.network import missing_tools
from jepsen_tests.hosts.replica import ROOT
from jepsen_tests.run import run
from jepsen_tests.settings import Settings

pytestmark = pytest.mark.slow

RUN_WAIT_S = 300
_NAMESPACES = ("unshare", "--net", "--mount", "nft", "add", "table", "inet", "probe")
HAS_NAMESPACES = not missing_tools() and subprocess.run(_NAMESPACES, capture_output=True).returncode == 0
needs_namespaces = pytest.mark.skipif(not HAS_NAMESPACES, reason="needs network namespaces")
FAULTS: Final = ("kill", *["partition", "tokens"] * HAS_NAMESPACES)
RUNS: Final = {
    "disturbed": f"--workload=lock --nemesis={','.join(FAULTS)} --time-limit=6 --rate=60 --seed=213",
    "planted": "--workload=lock --variant=restore_continues_counter --nemesis=backups,partition"
    " --replicas=1 --time-limit=5.5 --rate=60 --seed=12 --no-network",
    **dict.fromkeys(
        ("SIGINT", "SIGKILL"),  # each run is named after the signal that stops it
        "--workload=register --nemesis=kill --replicas=1 --clients=1 --time-limit=600",
    ),
}
_HTTP: Final = "--time-limit=9 --rate=150 --seed=293"
HTTP_RUNS: Final = {
    "lock": f"--workload=lock --nemesis=gateways,kill {_HTTP}",
    "register": f"--workload=register --nemesis=gateways --replicas=1 {_HTTP}",
    "queue": f"--workload=queue --nemesis=gateways --replicas=1 --no-network {_HTTP}",
    "planted": f"--workload=register --nemesis=gateways --replicas=1 --variant=no_idempotency_keys {_HTTP}",
}
_ROLLOUT: Final = "--workload=lock --nemesis=rollout --time-limit=10 --rate=20"
ROLLOUT_RUNS: Final = {
    "paced": f"{_ROLLOUT} --dns-cache=6",
    "planted": f"{_ROLLOUT} --variant=no_readiness_delay",
}


class Run:
    """A run in a subprocess, which must leave nothing behind but its results."""

    def __init__(self, directory: Path, arguments: str) -> None:
        self.directory = directory
        path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
        options = ["--folder", str(directory / "run"), "--clients=3", *arguments.split()]
        self.process = subprocess.Popen(
            [sys.executable, "-m", "jepsen_tests", "run", *options],
            env={**os.environ, "PYTHONPATH": path, "TMPDIR": str(directory)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def results(self) -> dict[str, Any]:
        """Wait for the run to finish, and return its `results.json`."""
        output, _ = self.process.communicate(timeout=RUN_WAIT_S)
        assert [path.name for path in self.directory.iterdir()] == ["index.html", "run"], output
        found: dict[str, Any] = json.loads((self.directory / "run" / "results.json").read_text())
        assert self.process.returncode == (found["verdict"] != "VALID"), output
        assert found["verdict"] in output
        return found

    def close(self) -> None:
        self.process.terminate()
        self.process.communicate(timeout=RUN_WAIT_S)


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Run]]:
    yield from _started(RUNS, tmp_path_factory)


@pytest.fixture(scope="module")
def http_runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Run]]:
    yield from _started(HTTP_RUNS, tmp_path_factory)


@pytest.fixture(scope="module")
def rollout_runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Run]]:
    yield from _started(ROLLOUT_RUNS, tmp_path_factory)


def _started(runs: dict[str, str], tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Run]]:
    """Start all runs concurrently, because they mostly sleep."""
    started = {name: Run(tmp_path_factory.mktemp("run"), arguments) for name, arguments in runs.items()}
    yield started
    for one in started.values():
        one.close()


def test_jepsen_detects_http_retries_without_idempotency_keys(http_runs: dict[str, Run]) -> None:
    """This test starts the HTTP runs, so that their idempotency keys expire during the tests below."""
    found = http_runs["planted"].results()
    assert found["verdict"] == "INVALID"
    assert any(problem["text"].startswith("not linearizable") for problem in found["problems"]), found


def test_interrupted_jepsen_run_leaves_no_processes_or_scratch_files(runs: dict[str, Run]) -> None:
    """This test starts `runs`, so that it overlaps with the others."""
    stopped = [runs[name] for name in ("SIGINT", "SIGKILL")]
    for number, one in zip((signal.SIGINT, signal.SIGKILL), stopped, strict=True):
        assert one.process.stdout is not None
        one.process.stdout.readline()  # wait until the clients have started
        assert left_of(one.directory)
        one.process.send_signal(number)
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline and any(left_of(one.directory) for one in stopped):
        time.sleep(0.1)
    assert not any(left_of(one.directory) for one in stopped)


def test_jepsen_run_under_mixed_faults_is_valid(runs: dict[str, Run]) -> None:
    found = runs["disturbed"].results()
    assert found["verdict"] == "VALID", (found["problems"], found["doubts"])
    assert found["operations"] > 50
    assert {fault["name"].partition(":")[0] for fault in found["faults"]} == {*FAULTS, "clients"}
    assert not any(fault["error"] for fault in found["faults"])
    assert '<h1 class="VALID">' in (runs["disturbed"].directory / "run" / "report.html").read_text()


def test_jepsen_detects_planted_bug_and_reports_skipped_faults(runs: dict[str, Run]) -> None:
    found = runs["planted"].results()
    assert found["verdict"] == "INVALID"
    assert "restored-0: numbers grow" in {problem["what"] for problem in found["problems"]}, found
    assert found["notes"]["backups"]
    assert "partition" in found["notes"]["left_out"]


@needs_namespaces
def test_jepsen_rollout_with_readiness_delay_loses_no_session(rollout_runs: dict[str, Run]) -> None:
    """This test starts the rollouts, which overlap with the end of the HTTP runs."""
    found = rollout_runs["paced"].results()
    assert found["verdict"] == "VALID", (found["problems"], found["doubts"])
    assert any(fault["text"].startswith("rollouts: 1;") for fault in found["faults"])


@needs_namespaces
def test_jepsen_detects_sessions_lost_without_readiness_delay(rollout_runs: dict[str, Run]) -> None:
    found = rollout_runs["planted"].results()
    assert found["verdict"] == "INVALID"
    assert any("sessions were lost" in problem["text"] for problem in found["problems"]), found


def test_jepsen_verdict_is_unknown_if_clients_never_connect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jepsen_tests.clients.pool.CONNECT_WAIT_S", 0)
    settings = Settings(workload="register", replicas=1, clients=1)
    analysis = run(settings, tmp_path, with_network=False, report_progress=lambda line: None)
    assert analysis.verdict == "UNKNOWN"
    assert "not all clients connected" in analysis.doubts


@pytest.mark.parametrize("workload", ["lock", "register", "queue"])
def test_jepsen_run_with_http_and_python_clients_is_valid(http_runs: dict[str, Run], workload: str) -> None:
    found = http_runs[workload].results()
    assert found["verdict"] == "VALID", (found["problems"], found["doubts"])
    assert 0 < found["http_counts"]["ok"] < found["operations"]
    assert "gateways: kill one" in {fault["name"] for fault in found["faults"]}


def left_of(directory: Path) -> list[str]:
    """Return the scratch directories in `directory`, and the command lines of processes that mention it."""
    commands = [str(path) for path in directory.rglob("jepsen-tests-*")]
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            command = path.read_bytes().replace(b"\0", b" ").decode()
        except OSError:
            continue
        if str(directory) in command:
            commands.append(command)
    return commands
