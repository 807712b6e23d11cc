"""All client processes of a run: started, killed, replaced, and waited for."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
import time
from dataclasses import asdict
from pathlib import Path
from random import Random
from typing import Any, Final

from jepsen_tests.clients.objects import CONNECT_WAIT_S
from jepsen_tests.history import FINAL
from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.hosts.network import Network
from jepsen_tests.hosts.replica import ROOT
from jepsen_tests.settings import Settings
from raftcoord.local.lifeline import Lifeline

EXIT_TIMEOUT_S: Final = 40.0
_FIRST_HOST: Final = 101


class NotConnected(Exception):
    """Clients could not begin. No fault was made yet, so this machine may just be too slow."""


class ClientPool:
    """The client processes; the place of each is taken by another one when it is killed.

    Args:
        cluster: its present addresses are told to each client that starts; others learn them by themselves.
        folder: where histories and logs are written.
        scratch: where clients keep what is outside of the store.
        first: the number of the first client.

    Attributes:
        places: the names by which the clients have tokens. Who takes the place of another one has the same.
    """

    def __init__(
        self,
        settings: Settings,
        network: Network | None,
        cluster: Cluster,
        directory: Path,
        scratch: Path,
        lifeline: Lifeline,
        *,
        first: int = 0,
    ) -> None:
        self._settings, self._cluster = settings, cluster
        self._directory, self._scratch = directory, scratch
        self._lifeline = lifeline
        self._start_time_file = scratch / "begin"  # says when the run began, for all clients
        self._hosts = [
            network.host(f"c{number}", _FIRST_HOST + number) if network else None
            for number in range(settings.clients)
        ]
        self._running: dict[int, tuple[str, subprocess.Popen[bytes]]] = {}
        self._count = first
        self.slots = [f"c{number}" for number in range(settings.clients)]
        self.failures: list[str] = []

    async def start(self) -> int:
        """Start a client at every place; return when all are connected, and the run begins, in nanoseconds.

        Raises:
            NotConnected: a client was not there in time.
        """
        for slot in range(self._settings.clients):
            self._start(slot, "calls")
        deadline = time.monotonic() + CONNECT_WAIT_S
        while len(self.histories()) < self._settings.clients:
            if time.monotonic() > deadline:
                raise NotConnected("not all clients connected")
            await asyncio.sleep(0.01)
        start_ns = time.monotonic_ns()
        temp_file = self._start_time_file.with_suffix(".new")
        temp_file.write_text(str(start_ns), encoding="utf-8")
        temp_file.rename(self._start_time_file)
        return start_ns

    async def wait(self) -> None:
        """Wait until all clients have ended by themselves, which they do after the time limit."""
        for name, process in self._running.values():
            try:
                code = await asyncio.to_thread(process.wait, EXIT_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
                self.failures.append(f"client {name} did not come to its end")
                continue
            if code:
                self.failures.append(f"client {name} ended with exit code {code}: see {name}.log")
        self._running.clear()

    async def final_read(self, keys: dict[str, list[str]]) -> None:
        """Have one more client read what is left of everything."""
        self._start(0, FINAL, keys=keys)
        await self.wait()

    def histories(self) -> list[Path]:
        """Return the files that the clients have written."""
        return sorted(self._directory.glob("client-*.jsonl"))

    def kill(self, rng: Random) -> str | None:
        """Kill a client and start another one at its place; return its name."""
        alive = [slot for slot, (_, process) in self._running.items() if process.poll() is None]
        if not alive:
            return None
        slot = rng.choice(sorted(alive))
        name, process = self._running[slot]
        process.kill()
        process.wait()
        self._lifeline.forget(process.pid)
        self._start(slot, "calls")
        return name

    def pause(self, rng: Random) -> str | None:
        """Freeze a client; return its name."""
        alive = [name for name, process in self._running.values() if process.poll() is None]
        if not alive:
            return None
        name = rng.choice(sorted(alive))
        self._signal(name, signal.SIGSTOP)
        return name

    def resume(self, name: str) -> None:
        """Let a client go on."""
        self._signal(name, signal.SIGCONT)

    def close(self) -> None:
        """End all clients."""
        for _, process in self._running.values():
            process.kill()
            process.wait()
            self._lifeline.forget(process.pid)
        self._running.clear()

    def _signal(self, name: str, number: signal.Signals) -> None:
        for running_name, process in self._running.values():
            if running_name == name and process.poll() is None:
                process.send_signal(number)

    def _start(self, slot: int, phase: str, **more: Any) -> None:
        number, self._count = self._count, self._count + 1
        name = f"client-{number}"
        spec = {
            "settings": asdict(self._settings),
            "number": number,
            "phase": phase,
            "address": self._cluster.address,
            "history": str(self._directory / f"{name}.jsonl"),
            "outside": str(self._scratch),
            "begin": str(self._start_time_file),
            **more,
        }
        plan = self._directory / f"{name}.json"
        plan.write_text(json.dumps(spec), encoding="utf-8")
        command = [sys.executable, "-m", "jepsen_tests.clients.process", str(plan)]
        host = self._hosts[slot]
        # The one that reads what is left has the token of the run, which nobody takes away.
        token_name = "" if phase == FINAL else self.slots[slot]
        with (self._directory / f"{name}.log").open("ab") as log:
            process = self._lifeline.start(
                command if host is None else host.wrap_command(command),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=ROOT,
                env=self._cluster.environment_for(token_name),
                start_new_session=True,
            )
        self._running[slot] = name, process
