"""The CLI and whole clusters under an emulation of macOS."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord import Client, LocalCluster, Lock, Queue
from tests.integration.processes import is_alive
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
OTHER_SYSTEMS = ROOT / "tests" / "support" / "other_systems.py"
RAFTCOORD = "import sys; from raftcoord.cli import main; sys.exit(main())"
CLUSTER = """
import subprocess, sys
from raftcoord import Client, LocalCluster, Variable

client = Client()
if sys.argv[1:] == ["child"]:
    print("the child has", Variable("limit").get(timeout="1m"))
else:
    Variable("limit").set(100)
    subprocess.run([sys.executable, sys.argv[0], "child"], check=True)
"""


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with LocalCluster(1) as cluster:
        yield cluster.address


def command(system: str, program: str, directory: Path, *arguments: str) -> list[str]:
    path = directory / "program.py"
    path.write_text(program, "utf-8")
    return [sys.executable, str(OTHER_SYSTEMS), system, str(path), *arguments]


def own_environment(directory: Path, **others: str) -> dict[str, str]:
    """Return an environment that hides other local clusters from a client without an address."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCOORD_")}
    return {**inherited, "TMPDIR": str(directory), **others}


def test_macos_cli_queue_get_keeps_unread_items_on_broken_pipe(address: str, tmp_path: Path) -> None:
    with Client(address, set_as_default=False) as client:
        jobs = Queue("unread", client=client)
        jobs.put_many(range(100))
        line = command("darwin", RAFTCOORD, tmp_path, "--address", address, "queue", "get", "unread", "--all")
        with subprocess.Popen(line, stdout=subprocess.PIPE, cwd=ROOT) as get:
            assert get.stdout is not None
            assert [os.read(get.stdout.fileno(), 2) for _ in range(2)] == [b"0\n", b"1\n"]
            time.sleep(0.2)  # let the next item arrive in the pipe, unread
            get.stdout.close()
            assert get.wait(60) == 1
        assert jobs.get(batch=True) == list(range(2, 100))


def start_on_macos(directory: Path, address: str, *arguments: str) -> subprocess.Popen[bytes]:
    """Start a command on simulated macOS, including its helper processes."""
    python = directory / "python"
    python.write_text(f'#!/bin/sh\nshift 2  # -I -S\nexec {sys.executable} {OTHER_SYSTEMS} darwin "$@"\n')
    python.chmod(0o755)
    program = f"import sys; sys.executable = {str(python)!r}\n{RAFTCOORD}"
    line = command("darwin", program, directory, "--address", address, *arguments)
    return subprocess.Popen(line, cwd=ROOT, start_new_session=True)


def test_macos_killing_cli_lock_kills_its_command(address: str, tmp_path: Path) -> None:
    work = f"echo $$ > {tmp_path}/new; mv {tmp_path}/new {tmp_path}/pid; exec sleep 60"
    with start_on_macos(tmp_path, address, "lock", "--ttl", "1s", "killed", "--", "sh", "-c", work) as holder:
        assert eventually((tmp_path / "pid").exists)
        holder.kill()
    with Client(address, set_as_default=False) as client, Lock("killed", client=client).hold(timeout="30s"):
        assert not is_alive(int((tmp_path / "pid").read_text()))


def test_macos_cli_claim_acks_if_signalled_command_exits_0(address: str, tmp_path: Path) -> None:
    work = f"trap 'exit 0' TERM; touch {tmp_path}/up; while :; do sleep 0.1; done"
    with Client(address, set_as_default=False) as client:
        jobs = Queue("signalled", client=client)
        jobs.put("item")
        with start_on_macos(
            tmp_path, address, "queue", "claim", "signalled", "--", "sh", "-c", work
        ) as claim:
            assert eventually((tmp_path / "up").exists)
            claim.terminate()
            assert claim.wait(60) == 0
        assert jobs.qsize() == 0


def test_macos_private_cluster_is_discovered_by_child_processes(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        f"import runpy; runpy.run_path({str(OTHER_SYSTEMS)!r})['become']('darwin')", "utf-8"
    )
    (tmp_path / "program.py").write_text(CLUSTER, "utf-8")
    environment = own_environment(tmp_path, PYTHONPATH=f"{tmp_path}:{ROOT}")
    done = subprocess.run(
        [sys.executable, str(tmp_path / "program.py")], capture_output=True, text=True, env=environment
    )
    assert done.stdout == "the child has 100\n", done.stderr
    assert "started 3 replicas" in done.stderr
