"""Clients without an address: processes of the same user discover a shared local cluster."""

import fcntl
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import TypeAlias

import pytest

from raftcoord.local import shared_cluster
from tests.integration.processes import CLI
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

WORKERS = """
import multiprocessing, sys
import raftcoord


def work(number):
    raftcoord.Client()
    with raftcoord.Lock("door").hold(timeout="60s"):
        return raftcoord.Variable("count").add()


if __name__ == "__main__":
    if sys.argv[1:] == ["with a cluster"]:
        raftcoord.Client()
        assert raftcoord.Client().address == raftcoord.get_client().address
        with multiprocessing.get_context("fork").Pool(1) as pool:
            print(pool.map(work, range(2)))
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(pool.map(work, range(2)))
"""
BOTH_APIS = """
import asyncio, raftcoord
from raftcoord import aio


async def main():
    async with aio.Client() as client:
        print(await aio.Variable("shared").get(default="unset"), client.address)


client = raftcoord.Client()
raftcoord.Variable("shared").set("by threads")
asyncio.run(main())
"""

Run: TypeAlias = Callable[..., "subprocess.CompletedProcess[str]"]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """Run a Python program, isolated from the user's other local clusters."""

    def run_program(source: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        program = tmp_path / "program.py"
        program.write_text(source)
        return subprocess.run(
            [sys.executable, str(program), *arguments],
            env=isolated_environment(tmp_path),
            capture_output=True,
            text=True,
            check=False,
        )

    return run_program


def isolated_environment(directory: Path) -> dict[str, str]:
    """Return an environment that hides the user's other local clusters."""
    environment = {name: value for name, value in os.environ.items() if name != "RAFTCOORD_ADDRESS"}
    return {**environment, "TMPDIR": str(directory)}


def test_child_processes_discover_private_cluster_of_parent(run: Run) -> None:
    ended = run(WORKERS, "with a cluster")
    assert (ended.returncode, ended.stdout) == (0, "[1, 2]\n[3, 4]\n"), ended.stderr
    assert ended.stderr.startswith(
        "raftcoord: started 3 replicas as a private cluster, which stops when this process exits."
    )
    assert ended.stderr.count("\n") == 1


def test_child_process_without_cluster_gets_setup_hint(run: Run) -> None:
    ended = run(WORKERS)
    assert ended.returncode == 1
    assert "create a Client in the main process before starting workers" in ended.stderr
    assert "started 3 replicas" not in ended.stderr


def test_sync_and_asyncio_clients_share_one_private_cluster(run: Run) -> None:
    ended = run(BOTH_APIS)
    value, address = ended.stdout.rsplit(maxsplit=1)
    assert value == "by threads"
    assert f"RAFTCOORD_ADDRESS={address}" in ended.stderr


def test_clients_discover_raftcoord_up_cluster_until_it_stops(run: Run, tmp_path: Path) -> None:
    up = subprocess.Popen([*CLI, "up"], stdout=subprocess.PIPE, text=True, env=isolated_environment(tmp_path))
    try:
        assert up.stdout is not None
        assert up.stdout.readline() == "3 replicas are up. Ctrl-C stops them.\n"
        address = up.stdout.readline().strip().removeprefix("export RAFTCOORD_ADDRESS=")
        assert eventually((tmp_path / f"raftcoord-user-{os.getuid()}" / shared_cluster.UP).exists)
        ended = run(BOTH_APIS)
        assert (ended.stdout, ended.stderr) == (f"by threads {address}\n", "")
        command = [*CLI, "variable", "get", "shared"]
        shown = subprocess.run(
            command, env=isolated_environment(tmp_path), capture_output=True, text=True, check=True
        )
        assert shown.stdout == '"by threads"\n'
        up.send_signal(signal.SIGINT)
        assert up.wait(60) == 0
        shown = subprocess.run(
            command, env=isolated_environment(tmp_path), capture_output=True, text=True, check=False
        )
        assert (shown.returncode, "no cluster found: run `raftcoord up`" in shown.stderr) == (3, True)
    finally:
        up.kill()
        up.communicate()


# Which discovery files are trusted.


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path / f"raftcoord-user-{os.getuid()}"


def test_local_cluster_registration_is_exclusive_until_owner_exits(directory: Path) -> None:
    script = """
import sys
from raftcoord.local.shared_cluster import register_cluster
print(register_cluster("up", sys.argv[1]), flush=True)
sys.stdin.read()
"""

    def named(address: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", script, address]
        pipe, environment = subprocess.PIPE, isolated_environment(directory.parent)
        return subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment)

    with named("first:1") as first, named("second:1") as second:
        answers = [process.stdout.readline() for process in (first, second) if process.stdout is not None]
        assert sorted(answers) in (["False\n", "True\n"], ["True\n", "True\n"])  # both may start at once
        assert shared_cluster.find_cluster() in ("first:1", "second:1")
        with named("third:1") as third:
            assert third.communicate()[0] == "False\n"
        first.communicate()
        second.communicate()
    assert shared_cluster.find_cluster() is None
    with named("fourth:1") as fourth:
        assert fourth.stdout is not None
        assert fourth.stdout.readline() == "True\n"
        assert shared_cluster.find_cluster() == "fourth:1"
        fourth.communicate()


@pytest.mark.parametrize("flaw", ["unlocked", "folder that others write", "link to another folder"])
def test_local_cluster_discovery_ignores_untrusted_registration_file(
    directory: Path, tmp_path: Path, flaw: str
) -> None:
    real = tmp_path / "elsewhere" if flaw.startswith("link") else directory
    real.mkdir(mode=0o700)
    if real is not directory:
        directory.symlink_to(real)
    with open(real / shared_cluster.UP, "w+") as file:
        file.write("evil:1")
        file.flush()
        if flaw != "unlocked":
            fcntl.flock(file, fcntl.LOCK_EX)
        if flaw.startswith("folder"):
            real.chmod(0o777)
        assert shared_cluster.find_cluster() is None
        real.chmod(0o700)
        assert (shared_cluster.find_cluster() == "evil:1") is flaw.startswith(
            "folder"
        )  # trusted again once the permissions are restored
