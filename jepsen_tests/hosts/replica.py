"""A replica process: its settings, life cycle and status.

Invariants:
  1. Every exit is classified as expected or unexpected. `crashes` records an unexpected exit no matter what
     notices it first: `poll_exit`, or a fault that signals or starts the process.
  2. `start`, `kill`, `pause` and `resume` may be called in any state, so fault families can be combined.
"""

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
    """How to start a replica's process, apart from its settings. Changes apply from the next start.

    Attributes:
        options: options for `hosts/launcher.py`; if empty, `raftcoord.server` is run directly. "{faults}"
            expands to the replica's `disk_faults` path.
        environment: additional environment variables.
        code: the directory that contains the `raftcoord` package, which may be another release.
        command: a command that starts another store instead of raftcoord.
        observe: fetches a replica's status, given its address and a timeout in seconds.
        before_start: called before each start, and may change the settings.
    """

    options: list[str] = field(default_factory=list)
    environment: dict[str, str] = field(default_factory=dict)
    code: Path = ROOT
    command: list[str] = field(default_factory=list)
    observe: Callable[[str, float], dict[str, Any]] = fetch_status
    before_start: Callable[[], None] | None = None


class Replica:
    """Controls the process of one replica on a host.

    Args:
        directory: where the configuration file is written.
        log: the file that receives stdout and stderr.
        small_disk: the replica's own file system, if it has one.

    Attributes:
        name: the host's name, which is unique within the run.
        settings: the `raftcoord.server` configuration. Changes apply from the next start.
        disk_faults: the control file of the replica's `FaultyDisk`.
        crashes: the exit code of each unexpected exit.
        awaits_restart: whether `kill` ended the latest process.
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
        self.host = host
        self.name = host.name
        self.small_disk = small_disk
        self.settings = settings
        self.launch = LaunchOptions()
        self.disk_faults = directory / f"{self.name}.faults"
        self.crashes: list[int] = []
        self.awaits_restart = False
        self._exit_allowed_until = 0.0
        self._was_killed = self._is_exit_allowed = False  # reasons to expect the current process to exit
        self._lifeline, self._log = lifeline, log
        self._config = directory / f"{self.name}.toml"
        self._process: subprocess.Popen[bytes] | None = None

    def __repr__(self) -> str:
        return f"<Replica {self.name} {self.address} pid={self.pid}>"

    @property
    def member(self) -> str:
        """The member name. A replacement replica inherits it."""
        return str(self.settings["name"])

    @property
    def address(self) -> str:
        """The client address."""
        return str(self.settings["listen"])

    @property
    def peer(self) -> str:
        """The peer address."""
        return str(self.settings["peers"][self.member])

    @property
    def data(self) -> Path:
        """The data directory."""
        return Path(self.settings["data_dir"])

    @property
    def pid(self) -> int | None:
        """The process id, or None if the process is not running."""
        return None if self._process is None or self._process.poll() is not None else self._process.pid

    def start(self) -> None:
        """Start the process unless it is already running."""
        self._reap()
        if self._process is not None:
            return
        self.awaits_restart = False
        if self.launch.before_start is not None:
            self.launch.before_start()
        self._config.write_text(toml_text({"bootstrap": "auto"} | self.settings), encoding="utf-8")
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
        """Return whether the process has exited and needs a restart. False while exits are allowed."""
        if self._process is None or self._process.poll() is None:
            return False
        if time.monotonic() < self._exit_allowed_until:
            self._is_exit_allowed = True
            return False
        self._reap()
        return True

    def allow_exit(self, for_s: float = math.inf) -> None:
        """Do not count exits as crashes for the next `for_s` seconds, such as during a disk fault."""
        self.poll_exit()
        self._exit_allowed_until = time.monotonic() + for_s

    def log_text(self) -> str:
        """Return the replica's whole log."""
        return self._log.read_text(encoding="utf-8", errors="replace")

    def kill(self) -> bool:
        """Kill the process with SIGKILL and wait for it. Return whether it was running."""
        if not self._was_killed:
            self._reap()
        process = self._process
        if process is None:
            return False
        process.kill()
        process.wait()
        self._forget(process)
        self.awaits_restart = True
        return True

    def send_sigkill(self) -> None:
        """Send SIGKILL without waiting, so that several replicas die at once. Call `kill` afterwards."""
        self._was_killed = self._signal(signal.SIGKILL)

    async def stop(self) -> int | None:
        """Stop the process with SIGTERM and wait. Return its exit code, or None if it was not running."""
        self._reap()
        process = self._process
        if process is None:
            return None
        self._process = None  # so that the exit is not recorded as a crash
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
        """Pause the process with SIGSTOP. Return whether it was running."""
        return self._signal(signal.SIGSTOP)

    def resume(self) -> bool:
        """Resume the process with SIGCONT. Return whether it was running."""
        return self._signal(signal.SIGCONT)

    async def status(self, timeout_s: float = 0.5) -> dict[str, Any] | None:
        """Return the replica's status, or None if it is unreachable."""
        if self.pid is None:
            return None
        try:
            return await asyncio.to_thread(self.launch.observe, self.address, timeout_s)
        except OSError, RaftcoordError:
            return None

    async def wait_for_leader(self) -> bool:
        """Wait until the replica knows a leader. Return False on timeout."""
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
        """Forget the process if it has exited, and record a crash if the exit was unexpected."""
        process = self._process
        if process is None or process.poll() is None:
            return
        is_expected = self._was_killed or self._is_exit_allowed or time.monotonic() < self._exit_allowed_until
        if not is_expected:
            self.crashes.append(process.returncode)
        self._forget(process)

    def _forget(self, process: subprocess.Popen[bytes]) -> None:
        self._lifeline.forget(process.pid)
        self._process = None
        self._was_killed = False
        self._is_exit_allowed = False
