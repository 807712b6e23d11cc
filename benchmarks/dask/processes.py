"""Runs a Dask scheduler, its workers and a client as separate processes.

Invariants:
  1. Each process is killed by its pid, and has been reaped when `close` returns.
  2. The scheduler's port stays reserved while the scheduler is down.
  3. Each server has its own process session, like a replica, because Linux divides CPU time among sessions.
"""

import contextlib
import os
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from raftcoord.local.lifeline import Lifeline
from raftcoord.local.ports import ReservedPort

START_WAIT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.02
LOOPBACK: Final = "127.0.0.1"


class DaskProcesses:
    """A scheduler and its workers. The workers may still be starting when `start` returns.

    Args:
        folder: the working directory of the processes, which also receives their logs.
        workers: the name of each worker.
        threads: the number of threads per worker.
        python: the interpreter, which selects the Dask installation.
        path: the directories to put on `PYTHONPATH`.
        environment: additional environment variables.
    """

    def __init__(
        self,
        folder: Path,
        *,
        workers: Sequence[str] = ("one", "two"),
        threads: int = 2,
        python: str = sys.executable,
        path: Sequence[Path] = (),
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self._folder = folder
        self._names = workers
        self._threads = threads
        self._python = python
        self._environment = os.environ | (environment or {})
        self._environment |= {
            "PYTHONPATH": os.pathsep.join(map(str, path)),
            "DASK_TEMPORARY_DIRECTORY": str(folder),
        }
        self._port = ReservedPort()
        self._lifeline = Lifeline(None)
        self._scheduler: subprocess.Popen[bytes] | None = None
        self._workers: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def address(self) -> str:
        """The scheduler's address, which stays the same across restarts."""
        return f"tcp://{self._port.address}"

    @property
    def workers(self) -> int:
        """The number of workers."""
        return len(self._names)

    def start(self) -> None:
        """Start the scheduler, wait until it listens, and start the workers.

        Raises:
            RuntimeError: the scheduler exited or did not listen in time. The message includes its log.
        """
        # Start the scheduler first, because a worker that connects too early backs off for seconds.
        self._scheduler = self._run("scheduler", "--port", str(self._port.port), "--dashboard-address", ":0")
        deadline = time.monotonic() + START_WAIT_S
        while not self._listens():
            if self._scheduler.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the scheduler did not start listening:\n{self.logs()}")
            time.sleep(POLL_INTERVAL_S)
        options = ("--nthreads", str(self._threads), "--no-nanny")
        self._workers = [
            self._run("worker", self.address, "--name", name, *options, log=name) for name in self._names
        ]

    def close(self) -> None:
        """Kill all processes and release the port."""
        for process in (*self._workers, self._scheduler):
            if process is not None:
                process.kill()
                process.wait()
                self._lifeline.forget(process.pid)
        self._lifeline.close()
        self._port.close()

    def call(self, *arguments: str, timeout_s: float) -> str:
        """Run Python with `arguments` in the same environment, and return its stdout.

        Raises:
            RuntimeError: the program failed. The message includes its stderr and the logs.
            subprocess.TimeoutExpired: it ran for longer than `timeout_s`, and was killed.
        """
        done = subprocess.run(
            [self._python, *arguments],
            capture_output=True,
            text=True,
            cwd=self._folder,
            env=self._environment,
            timeout=timeout_s,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(f"{' '.join(arguments)} failed:\n{done.stderr}\n{self.logs()}")
        return done.stdout

    def logs(self) -> str:
        """Return the logs of the scheduler and the workers."""
        return "\n".join(file.read_text("utf-8", "replace") for file in sorted(self._folder.glob("*.log")))

    def _listens(self) -> bool:
        with contextlib.suppress(ConnectionRefusedError):
            socket.create_connection((LOOPBACK, self._port.port), timeout=1).close()
            return True
        return False

    def _run(self, kind: str, *arguments: str, log: str = "scheduler") -> subprocess.Popen[bytes]:
        with (self._folder / f"{log}.log").open("ab") as file:
            return self._lifeline.start(
                [
                    *(self._python, "-m", f"distributed.cli.dask_{kind}", *arguments),
                    *("--host", LOOPBACK, "--no-dashboard"),
                ],
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                cwd=self._folder,
                env=self._environment,
                start_new_session=True,
            )
