"""One replica as a process: its settings, signals, and what it says of itself.

Invariants:
  1. It is known of each end of the process whether the run asked for it. `crashes` has all others, whoever
     meets them first: `look`, or a fault that wants to hit or to start the process.
  2. `start`, `kill`, `pause` and `resume` may be called in any state, so that families of faults can be
     combined.
"""

from __future__ import annotations

import asyncio
import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from jepsen_tests.hosts.network import Host
from jepsen_tests.hosts.small_disks import SmallDisk
from raftcoord.admin.observer import fetch_status
from raftcoord.local.lifeline import Lifeline
from raftcoord.local.toml_text import toml_text
from raftcoord.protocol.errors import RaftcoordError

STOP_WAIT_S: Final = 15.0
JOIN_WAIT_S: Final = 10.0
POLL_INTERVAL_S: Final = 0.1
ROOT: Final = Path(__file__).resolve().parents[2]


@dataclass(slots=True, kw_only=True)
class LaunchOptions:
    """How the process is started, beside its settings; a change counts from the next start on.

    Attributes:
        options: of `hosts/launcher.py`; without any, `raftcoord.server` itself is started. "{faults}" stands
            for `disk_faults` of the replica.
        environment: variables that the process gets.
        code: the folder with the package, if it is that of another release.
        command: starts another store instead of raftcoord.
        observe: asks a replica how it is, given its address and a timeout in seconds.
    """

    options: list[str] = field(default_factory=list)
    environment: dict[str, str] = field(default_factory=dict)
    code: Path = ROOT
    command: list[str] = field(default_factory=list)
    observe: Callable[[str, float], dict[str, Any]] = fetch_status


class Replica:
    """A replica on a host.

    Args:
        folder: for its configuration.
        log: what the process prints.
        room: the file system that holds the data, if it has one of its own.

    Attributes:
        name: that of its host, which no other replica of the run has.
        settings: of `raftcoord.server`; a change counts from the next start on.
        disk_faults: the file that tells a faulty disk what to do (see `hosts/disks.py`).
        crashes: the exit codes of the processes that ended by themselves, without an excuse.
    """

    def __init__(
        self,
        host: Host,
        settings: dict[str, Any],
        directory: Path,
        log: Path,
        lifeline: Lifeline,
        small_disk: SmallDisk | None = None,
    ) -> None:
        self.host, self.name, self.small_disk, self.settings = host, host.name, small_disk, settings
        self.launch = LaunchOptions()
        self.disk_faults = directory / f"{self.name}.faults"
        self.crashes: list[int] = []
        self._exit_allowed_until = 0.0
        self._was_killed = self._is_exit_allowed = False  # the present process: why it may have ended
        self._lifeline, self._log = lifeline, log
        self._config = directory / f"{self.name}.toml"
        self._process: subprocess.Popen[bytes] | None = None

    def __repr__(self) -> str:
        return f"<Replica {self.name} {self.address} pid={self.pid}>"

    @property
    def member(self) -> str:
        """The name by which the cluster knows it. Whoever takes its place gets that name."""
        return str(self.settings["name"])

    @property
    def address(self) -> str:
        """Where clients find it."""
        return str(self.settings["listen"])

    @property
    def peer(self) -> str:
        """Where other replicas find it."""
        return str(self.settings["peers"][self.member])

    @property
    def data(self) -> Path:
        """Its data folder."""
        return Path(self.settings["data_dir"])

    @property
    def pid(self) -> int | None:
        """The process id while the process runs, else None."""
        return None if self._process is None or self._process.poll() is not None else self._process.pid

    def start(self) -> None:
        """Start the process if it does not run."""
        self._reap()
        if self._process is not None:
            return
        self._config.write_text(toml_text(self.settings), encoding="utf-8")
        options = [option.format(faults=self.disk_faults) for option in self.launch.options]
        module = "jepsen_tests.hosts.launcher" if options else "raftcoord.server"
        command = self.launch.command or [
            *(sys.executable, "-m", module),
            *(*options, "--config", str(self._config)),
        ]
        environment = {name: text for name, text in os.environ.items() if not name.startswith("RAFTCOORD_")}
        path = os.pathsep.join(filter(None, (str(self.launch.code), environment.get("PYTHONPATH"))))
        with self._log.open("ab") as log:
            self._process = self._lifeline.start(
                self.host.wrap_command(command),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._config.parent,
                env={**environment, "PYTHONPATH": path, **self.launch.environment},
                start_new_session=True,
            )

    def poll_exit(self) -> bool:
        """Tell whether the process has ended by itself and is to be started again: never while excused."""
        if self._process is None or self._process.poll() is None:
            return False
        if time.monotonic() < self._exit_allowed_until:
            self._is_exit_allowed = True
            return False
        self._reap()
        return True

    def allow_exit(self, for_s: float = math.inf) -> None:
        """Take it for right that the process ends by itself from now on: its disk fails."""
        self.poll_exit()
        self._exit_allowed_until = time.monotonic() + for_s

    def log_text(self) -> str:
        """Return all that the process has printed."""
        return self._log.read_text(encoding="utf-8", errors="replace")

    def kill(self) -> bool:
        """End the process with SIGKILL; tell whether there was one."""
        if not self._was_killed:
            self._reap()
        process = self._process
        if process is None:
            return False
        process.kill()
        process.wait()
        self._forget(process)
        return True

    def send_sigkill(self) -> None:
        """Send SIGKILL without waiting, so that several can be hit at once; `kill` must follow."""
        self._was_killed = self._signal(signal.SIGKILL)

    async def stop(self) -> int | None:
        """Ask the process to stop (SIGTERM), and wait; return its exit code, None if it did not run."""
        self._reap()
        process = self._process
        if process is None:
            return None
        self._process = None  # its end is asked for
        process.send_signal(signal.SIGTERM)
        process.send_signal(signal.SIGCONT)
        try:
            await asyncio.to_thread(process.wait, STOP_WAIT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        self._lifeline.forget(process.pid)
        return process.returncode

    def pause(self) -> bool:
        """Freeze the process (SIGSTOP); tell whether there was one."""
        return self._signal(signal.SIGSTOP)

    def resume(self) -> bool:
        """Let the process go on (SIGCONT); tell whether there was one."""
        return self._signal(signal.SIGCONT)

    async def status(self, timeout_s: float = 0.5) -> dict[str, Any] | None:
        """Return what the replica says of itself, or None if it does not answer."""
        if self.pid is None:
            return None
        try:
            return await asyncio.to_thread(self.launch.observe, self.address, timeout_s)
        except (OSError, RaftcoordError):
            return None

    async def wait_for_leader(self) -> bool:
        """Wait until the replica knows a leader; tell whether it did in time."""
        deadline = time.monotonic() + JOIN_WAIT_S
        while time.monotonic() < deadline:
            status = await self.status()
            if status is not None and status["leader"]:
                return True
            await asyncio.sleep(POLL_INTERVAL_S)
        return False

    def _signal(self, number: signal.Signals) -> bool:
        if self._process is None or self._process.poll() is not None:
            return False
        self._process.send_signal(number)
        return True

    def _reap(self) -> None:
        """Forget the process if it has ended, and note a crash unless there was a reason."""
        process = self._process
        if process is None or process.poll() is None:
            return
        is_expected = self._was_killed or self._is_exit_allowed or time.monotonic() < self._exit_allowed_until
        if not is_expected:
            self.crashes.append(process.returncode)
        self._forget(process)

    def _forget(self, process: subprocess.Popen[bytes]) -> None:
        self._lifeline.forget(process.pid)
        self._process, self._was_killed, self._is_exit_allowed = None, False, False
