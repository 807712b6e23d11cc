"""Simulated platforms that lack Linux features: clients on Windows, and whole clusters on macOS."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord import Admin, Client, LocalCluster, Lock, Queue
from tests.integration.processes import is_alive
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
OTHER_SYSTEMS = ROOT / "tests" / "support" / "other_systems.py"
CLIENT = """
from raftcoord import Client, Lock, Queue, Variable, aio
import asyncio, sys

client = Client(sys.argv[1])
assert Variable("count").add(2) == 2
with Lock("report"):
    Queue("jobs").put_many(["a", "b"])

async def read():
    async with aio.Client(sys.argv[1]) as client:
        return await aio.Variable("count", client=client).get()

assert asyncio.run(read()) == 2
assert Queue("jobs").get(batch=2) == ["a", "b"]
try:
    Queue("jobs").get()
except KeyboardInterrupt:
    print("interrupted", Queue("jobs").qsize())
"""
ALONE = """
from raftcoord import Client
try:
    Client().connect()
except Exception as error:
    print(type(error).__name__, error)
"""
EVERYTHING = """
import importlib
import raftcoord
from raftcoord.cli.app import _MODULES

for name in dir(raftcoord):
    getattr(raftcoord, name)
for module in set(_MODULES.values()):
    importlib.import_module(f"raftcoord.cli.commands.{module}")
print("loaded")
"""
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


def test_windows_client_works_and_ctrl_c_interrupts_wait(address: str, tmp_path: Path) -> None:
    with subprocess.Popen(
        command("win32", CLIENT, tmp_path, address), stdout=subprocess.PIPE, text=True, cwd=ROOT
    ) as process:
        assert process.stdout is not None
        while not any(one["waiters"] for one in Admin(address).statuses().values()):
            assert process.poll() is None
            time.sleep(0.05)
        process.send_signal(signal.SIGINT)
        assert process.stdout.read() == "interrupted 0\n"
    assert process.returncode == 0


def test_windows_client_without_address_gets_setup_hint(tmp_path: Path) -> None:
    environment = own_environment(tmp_path)
    done = subprocess.run(
        command("win32", ALONE, tmp_path),
        capture_output=True,
        text=True,
        check=True,
        cwd=ROOT,
        env=environment,
    )
    assert done.stdout.startswith("LocalClusterError replicas run only on Linux and macOS: start them there")


def run_command(
    system: str, directory: Path, address: str, *arguments: str, text: str = ""
) -> tuple[int, str]:
    """Run `raftcoord` on a simulated platform, and return its exit code and output."""
    line = command(system, RAFTCOORD, directory, "--address", address, *arguments)
    done = subprocess.run(line, capture_output=True, text=True, cwd=ROOT, input=text)
    return done.returncode, done.stdout + done.stderr


def test_all_cli_commands_and_public_names_import_on_windows(tmp_path: Path) -> None:
    done = subprocess.run(command("win32", EVERYTHING, tmp_path), capture_output=True, text=True, cwd=ROOT)
    assert (done.returncode, done.stdout) == (0, "loaded\n"), done.stderr


def test_cli_commands_run_on_windows(address: str, tmp_path: Path) -> None:
    backup = str(tmp_path / "store.backup")
    for arguments, text, output in (
        (("variable", "set", "x", "1"), "", ""),
        (("variable", "get", "x"), "", "1\n"),
        (("queue", "put", "lines", "--stdin"), "a\nb\n", ""),
        (("queue", "get", "lines", "--all"), "", '"a"\n"b"\n'),
        (("backup", backup), "", f"{backup}: .* up to entry .*\n"),
        (("backup", backup), "", f"{backup}: .* up to entry .*\n"),  # replaces the previous backup
        (("backup", "inspect", backup), "", "(?s)taken .* intact, .*"),
    ):
        code, printed = run_command("win32", tmp_path, address, *arguments, text=text)
        assert code == 0, printed
        assert re.fullmatch(output, printed), printed


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("lock", "x", "--", "true"), "commands run under a lock"),
        (("up",), "replicas run"),
        (("serve",), "replicas run"),
        (("restore", __file__, "--data-dir", "new", "--name", "r1"), "replicas run"),
        (("recover", "--data-dir", "."), "replicas run"),
    ],
    ids=lambda value: value[0] if isinstance(value, tuple) else "",
)
def test_unix_only_cli_commands_fail_cleanly_on_windows(
    address: str, tmp_path: Path, arguments: tuple[str, ...], reason: str
) -> None:
    code, printed = run_command("win32", tmp_path, address, *arguments)
    assert code == 1
    assert f"{reason} only on Linux and macOS" in printed
    assert "Traceback" not in printed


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
