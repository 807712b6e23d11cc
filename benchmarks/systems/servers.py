"""Runs any system's server processes on loopback, with free ports and a temporary directory.

Invariants:
  1. Each server has its own process session, like the replicas of a `LocalCluster`. Linux shares CPU time by
     session, so a server in the load generators' session would get a different share.
  2. No server outlives the benchmark, although Ctrl-C does not reach another session: a `Lifeline` kills the
     servers even if the benchmark is killed.
"""

import contextlib
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Final, TypeVar

from raftcoord.local.lifeline import Lifeline

HOST: Final = "127.0.0.1"
START_TIMEOUT_S: Final = 60.0
POLL_S: Final = 0.05

_T = TypeVar("_T")


def free_ports(count: int) -> list[int]:
    """Return `count` ports that are currently free."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for sock in sockets:
            sock.bind((HOST, 0))
        return [sock.getsockname()[1] for sock in sockets]


def send_probe(port: int, question: bytes) -> str:
    """Send a few bytes to a server, and return the start of its reply, or "" if there is none."""
    try:
        with socket.create_connection((HOST, port), timeout=1) as connection:
            connection.sendall(question)
            return connection.recv(4096).decode(errors="replace")
    except OSError:
        return ""


def is_listening(port: int) -> bool:
    """Whether a server accepts connections on `port`."""
    try:
        socket.create_connection((HOST, port), timeout=1).close()
    except OSError:
        return False
    return True


class Servers:
    """A group of server processes. Leaving the context kills them and deletes their files.

    Attributes:
        address: the best address for clients, set by `wait_for`.
        launcher: a command prefix for each server, which must `exec` the server, so that `pids` is right.
    """

    def __init__(self, name: str, folder: Path) -> None:
        self.address = ""
        self.launcher: tuple[str, ...] = ()
        self.folder = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=folder))
        self._name = name
        self._lifeline = Lifeline(self.folder)
        self._processes: list[subprocess.Popen[bytes]] = []
        self._commands: list[tuple[tuple[str | Path, ...], Mapping[str, str] | None]] = []

    def __repr__(self) -> str:
        return f"<Servers {self._name} {self.address!r} processes={len(self._processes)}>"

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    def run(self, *command: str | Path, environment: Mapping[str, str] | None = None) -> None:
        """Start one server. Its output is reported if the servers fail to become ready."""
        self._commands.append((command, environment))
        with (self.folder / f"{len(self._processes)}.log").open("wb") as log:
            self._processes.append(
                self._lifeline.start(
                    [str(part) for part in (*self.launcher, *command)],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd=self.folder,
                    env={**os.environ, **(environment or {})},
                    start_new_session=True,
                )
            )

    def kill(self) -> None:
        """Kill all servers, and wait until they have exited."""
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.wait()
            self._lifeline.forget(process.pid)

    def restart(self) -> None:
        """Start the servers again after `kill`, with the same commands and files."""
        commands, self._commands, self._processes = self._commands, [], []
        for command, environment in commands:
            self.run(*command, environment=environment)

    def wait_for(self, address: Callable[[], str | None]) -> None:
        """Poll `address` as `wait_until` does, and store the result in `self.address`."""
        self.address = self.wait_until(address)

    def wait_until(self, answer: Callable[[], _T | None]) -> _T:
        """Poll `answer` until it returns a value. Raises RuntimeError on timeout or if a server exits."""
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline and all(process.poll() is None for process in self._processes):
            if (found := answer()) is not None:
                return found
            time.sleep(POLL_S)
        logs = "".join(log.read_text(errors="replace")[-500:] for log in self.folder.glob("*.log"))
        raise RuntimeError(f"{self._name} did not become ready: {logs or 'no output'}")

    def __enter__(self) -> Servers:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.kill()  # the data is discarded anyway, and a graceful shutdown takes seconds
        self._lifeline.close()  # deletes the directory
