"""The full text of every command's output, on one populated cluster that is healthy, degraded and lost.

`snapshots/cli.txt` is both the script and the expected output. After a change, run this and review the diff:

    pytest tests/integration/test_cli_snapshots.py --rewrite

In that file, `$` starts a command, `tty$` a command whose output is a terminal, and `#` a comment. `!` names
a method of `Scene` that changes the cluster. Standard error is marked with `2>`.
"""

import difflib
import math
import os
import re
import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, TypeVar

import click
import pytest

from raftcoord import Admin, Client, LocalCluster, Lock, Queue, RaftcoordError, RWLock, Semaphore, Variable
from raftcoord.cli import _may_import_lazily
from raftcoord.cli.app import cli
from raftcoord.client.process import default_name
from raftcoord.protocol.sessions import Origin
from tests.integration.processes import Result, Run

pytestmark = pytest.mark.slow


T = TypeVar("T")
SNAPSHOT = Path(__file__).with_name("snapshots") / "cli.txt"
# These run until they are stopped, print only measurements, or print a script of click's.
WITHOUT_SNAPSHOT = {"serve", "worker", "http", "ui", "up", "demo", "bench", "completion"}
# These show the state of each replica, or depend on it, so they start while the cluster is at rest.
OBSERVERS = ("status", "top", "member list")
OPERATORS = (*OBSERVERS, "init", "member", "verify", "upgrade", "backup", "token list", "auth")
SETTINGS: dict[str, Any] = {"verify_every_s": 0, "limits": {"store_bytes_max": 64 * 1024 * 1024}}
# Whether `top` finds a client busy enough to list depends on the machine's speed.
LOAD_TABLES = re.compile(r"^\n(client +)?token +busy +requests/s *\n(.+\n)+", re.MULTILINE)
# Like `raftcoord`, but exits with 99 if it starts a process. The first argument fakes a terminal.
LAZY_COMMAND = """
import os, sys
from raftcoord.cli import main

is_terminal = sys.argv.pop(1) == "True"
sys.stdout.isatty = lambda: is_terminal
STARTS = {"os.fork", "os.posix_spawn", "os.exec", "os.system", "subprocess.Popen"}
sys.addaudithook(lambda event, _: event in STARTS and os._exit(99))
main()
"""
MASKS = [
    (r"(?<= ago on )\S+@\S+:\d+-[0-9a-f]{8}", "client-ID"),
    (r"^(queue +)(?:[\d.]+ KiB|\d+)(?=  jobs )", r"\1SIZE"),  # a failure record has the host name and pid
    (r"\b\d+\.-1\.\d+\.\d+\b", "ITEM-ID"),  # of a delayed item, which has its due time
    (r"(?<=\(no prefix\)  )[\d.]+", "NUM"),
    (r"(?<=127\.0\.0\.1:)\d+", "PORT"),
    (r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(\.\d+)?( [A-Z]+| ?[+-][\d:]+)?", "TIME"),
    (r"\b(\d+m )?\d+s$|(?<!within )\b\d+ (s|min|h)\b", "AGE"),
    (r'(?<=_s": )[\d.]+', "AGE"),
    (r"\braftcoord_(\w+?)_[\w-]{20,}", r"raftcoord_\1_ID"),
    (r"\b[0-9a-f]{8,}\b(?<!\b67108864)", "ID"),
    (
        r'(term:? |entry |snapshot up to |"(?:session|session_id|revision|fence)": |end-session )\d+',
        r"\1ID",
    ),
    (r"(?<=\(session )\d+", "ID"),
    (r"(?<=PORT  )( *)\d+(?= +127)", r"\1ID"),  # the lag of a dead replica: a difference of two ids
    # A leader names a dead replica only if it had its report, that is, if there was no election since.
    (r"(?<=limited by replica-0, replica-1)(, replica-2)?$", "[, replica-2]"),
    (r"\[Errno \d+\]", "[Errno ID]"),
    (r"raftcoord \d+\.\d+\.\d+\S*", "raftcoord RELEASE"),
    # The log, snapshots and the store contain times and ids, which vary in number and length.
    (r"(?<=^store: )[\d.]+ (Ki)?B", "SIZE"),
    (r"(?<=  )[\d.]+ (Ki)?B(?= +AGE$)|[\d,]+(?= bytes\b)", "SIZE"),
    # `top` opens its own session while it reads the status, so it may or may not count that session.
    (r"(replicas: \d of \d)(   sessions: \d+)?", r"\1"),
    (r"   objects: (AGE old|of unknown age)$", ""),  # `top` adds this if a slow replica served its listing
]


def wait_for(find: Callable[[], T | None]) -> T:
    deadline = time.monotonic() + 120
    while not (found := find()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return found


class Scene:
    """The cluster, its clients, and the events that the script can name."""

    def __init__(self, stack: ExitStack, directory: Path, run: Run, patch: pytest.MonkeyPatch) -> None:
        self.stack, self.directory, self.run, self.patch = stack, directory, run, patch
        patch.setattr(default_name, "origin_for", lambda name: None if "@" in name else Origin("host1", 4711))
        self.cluster = stack.enter_context(LocalCluster(3, directory / "cluster", **SETTINGS))
        self.address = self.cluster.address
        self.clients = stack.enter_context(ExitStack())
        self.leader: str | None = "replica-0"
        self.running, self.sessions = 3, 0
        peer = stack.enter_context(socket.socket())  # the port of a replica that never starts
        peer.bind(("127.0.0.1", 0))
        self.variables = {"$PEER": f"127.0.0.1:{peer.getsockname()[1]}"}
        self.variables["$OWN_PEER"] = self.cluster.status(2)["peer_address"]
        self.last_output = ""

    def client(self, name: str) -> Client:
        return self.clients.enter_context(
            Client(self.address, name=name, session_ttl="10m", set_as_default=False)
        )

    def workers_start(self) -> None:
        """worker-1 holds a lock, a read lock, a lease and a claim. worker-2 waits for the lock."""
        pool = self.clients.enter_context(ThreadPoolExecutor(1))
        first, second = self.client("worker-1"), self.client("worker-2")
        lock, self.sessions = Lock("report", client=first), 2
        for held in (lock, RWLock("table", client=first).read(), Semaphore(2, "downloads", client=first)):
            self.clients.enter_context(held)
        self.clients.enter_context(Queue("jobs", client=first).claim())
        pool.submit(Lock("report", client=second).acquire)
        self.variables["$SESSION"] = str(wait_for(lock.waiters)[0].session_id)
        Variable("worker-1", client=first).set("up", ephemeral=True)  # also acknowledges earlier responses

    def workers_stop(self) -> None:
        self.clients.close()
        self.sessions = 0

    def follower_crashes(self) -> None:
        self.at_rest()
        self.cluster.kill(2)
        self.running = 2

    def follower_restarts(self) -> None:
        self.cluster.restart(2)
        self.running = 3

    def token_is_exported(self) -> None:
        self.patch.setenv("RAFTCOORD_TOKEN", self.last_output.strip())

    def all_replicas_crash(self) -> None:
        for index in range(3):
            self.cluster.kill(index)
        self.leader = None

    def recovered_replica_starts(self) -> None:
        self.patch.delenv("RAFTCOORD_TOKEN")  # the script recovers without tokens
        self.cluster = self.stack.enter_context(LocalCluster(1, self.directory / "new", **SETTINGS))
        self.address = ",".join([self.cluster.address, *self.address.split(",")[1:]])
        self.variables["$ADDRESS"] = self.address
        self.leader, self.running = "replica-0", 1

    def at_rest(self) -> tuple[int, int]:
        """Wait until `leader` leads and all running replicas agree. Return the term and the last index."""
        return (0, 0) if self.leader is None else wait_for(self._position)

    def _position(self) -> tuple[int, int] | None:
        admin = Admin(self.cluster.address, secret=self.cluster.secret)
        rows = [row for row in admin.statuses().values() if isinstance(row, dict)]
        if len(rows) < self.running or not all(row["ready"] for row in rows):
            return None
        leader = next((row for row in rows if row["role"] == "leader"), None)
        if leader is None or leader["name"] != self.leader:
            with suppress(RaftcoordError):  # an election may be in progress
                admin.lead_member(str(self.leader))
            return None
        index, connected = leader["last_index"], [peer for peer in leader["peers"] if peer["connected"]]
        indexes = {*(row["applied_index"] for row in rows), *(peer["match_index"] for peer in connected)}
        is_at_rest = indexes == {index} and len(connected) == self.running - 1
        is_refused = all(peer["connected"] or "refused" in str(peer["problem"]) for peer in leader["peers"])
        is_at_rest &= len(leader["store_limit_of"]) >= self.running  # the leader has each report
        is_at_rest &= is_refused and leader["sessions"] == self.sessions
        return (leader["term"], index) if is_at_rest else None

    def output_of(self, line: str) -> str:
        prompt, _, command = line.partition("$ raftcoord ")
        arguments = [self.variables.get(word, word) for word in shlex.split(command)]
        with self.patch.context() as patch:
            patch.setattr(sys.stdout, "isatty", lambda: prompt == "tty")
            while True:
                before = self.at_rest() if is_one_of(command, OPERATORS) else ()
                result = self.run(*arguments, address=self.address)
                # An observer that overlapped an election, or an entry of the leader's, saw a state that no
                # script can name. `top` shows no lag, and adds entries for its own session.
                compared = slice(1 if command == "top" else 2)
                if not is_one_of(command, OBSERVERS) or self.at_rest()[compared] == before[compared]:
                    break
        self.last_output = result.out
        lines = [
            *LOAD_TABLES.sub("", result.out).splitlines(),
            *(f"2> {each}" for each in result.err.splitlines()),
        ]
        lines += [f"[exit {result.code}]"] if result.code else []
        text = "".join(f"{mask(each.replace(str(self.directory), '.'))}\n" for each in lines)
        # Masked values decide the width of a table's columns.
        return re.sub("  +", "  ", text) if is_one_of(command, (*OBSERVERS, "schedule ls")) else text


def is_one_of(command: str, names: tuple[str, ...]) -> bool:
    """Compare whole words, so that `topic publish` is not taken for `top`."""
    return any(f"{command} ".startswith(f"{name} ") for name in names)


def mask(line: str) -> str:
    line = line.rstrip()
    for pattern, replacement in MASKS:
        line = re.sub(pattern, replacement, line)
    return line


def run_script(run: Run, directory: Path, patch: pytest.MonkeyPatch) -> str:
    """Run the commands of the golden file, and return the file with their output."""
    patch.chdir(directory)
    patch.setattr("raftcoord.cli.commands.queue._PROGRESS_S", math.inf)  # only a slow run reports it
    printed = ""
    with ExitStack() as stack:
        scene = Scene(stack, directory, run, patch)
        for line in re.findall(r"^(?:[#!] |(?:tty)?\$ ).*", SNAPSHOT.read_text("utf-8"), re.MULTILINE):
            printed += f"\n{line}\n" if line[0] == "#" and printed else f"{line}\n"
            if line[0] == "!":
                getattr(scene, line[2:].replace(" ", "_"))()
            elif line[0] != "#":
                printed += scene.output_of(line)
    return printed


def diff_from_golden_file(printed: str) -> str:
    expected = SNAPSHOT.read_text("utf-8")
    return "\n".join(difflib.unified_diff(expected.splitlines(), printed.splitlines(), lineterm=""))


def test_cli_output_matches_golden_file(
    raftcoord: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rewrite: bool
) -> None:
    printed = run_script(raftcoord, tmp_path, monkeypatch)
    if rewrite:
        SNAPSHOT.write_text(printed, "utf-8")
    else:
        diff = diff_from_golden_file(printed)
        assert not diff, f"if this change is intended, run the test with --rewrite:\n{diff}"


def test_cli_output_is_the_same_with_lazy_imports(
    raftcoord: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a new process shows that a command does not rely on the side effect of an import."""
    seen: set[tuple[str, ...]] = set()  # one process for each command is slow enough

    def run(*arguments: Any, address: str) -> Result:
        if arguments[:2] in seen or not _may_import_lazily(list(arguments)):
            return raftcoord(*arguments, address=address)
        seen.add(arguments[:2])
        command = [sys.executable, "-c", LAZY_COMMAND, str(sys.stdout.isatty()), *arguments]
        environment = {**os.environ, "RAFTCOORD_ADDRESS": address, "TMPDIR": str(tmp_path)}
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=environment, check=False
        )
        return Result(done.returncode, done.stdout, done.stderr)

    diff = diff_from_golden_file(run_script(run, tmp_path, monkeypatch))
    assert not diff, diff


def command_paths(group: click.Group) -> Iterator[str]:
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from (f"{name} {path}" for path in command_paths(command))
        else:
            yield name


def test_golden_file_covers_every_cli_command() -> None:
    text = SNAPSHOT.read_text("utf-8")
    missing = {path for path in command_paths(cli) if not re.search(rf"\$ raftcoord {path}( |\n)", text)}
    assert missing - {"backup take"} == WITHOUT_SNAPSHOT  # `take` is implied, and cannot be typed
