"""Runs a shell script under `raftcoord lock`, as cron or a terminal would, and observes its jobs."""

import contextlib
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import psutil

from raftcoord import Admin, Client, Lock
from raftcoord.local.local_cluster import LocalCluster
from tests.integration.processes import CLI, is_alive
from tests.support.waiting import eventually

# Usage: job.py NAME [stubborn] [group]. Logs its PID, and then each signal. Unless it is stubborn, it exits
# after the first signal, but slowly enough to log a second signal.
JOB = """
import os, signal, sys
signals = {signal.SIGTERM, signal.SIGINT}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
if "group" in sys.argv:
    os.setpgid(0, 0)
with open(sys.argv[1] + ".log", "w", buffering=1) as log:
    print(os.getpid(), file=log)
    wait_s = 600
    while received := signal.sigtimedwait(signals, wait_s):
        print(signal.Signals(received.si_signo).name, file=log)
        wait_s = 600 if "stubborn" in sys.argv else 0.3
"""
CRON, TERMINAL = "cron", "terminal"


class Script:
    """A shell script under `raftcoord lock`, in which `./job` runs JOB."""

    def __init__(
        self, cluster: LocalCluster, client: Client, path: Path, stack: contextlib.ExitStack
    ) -> None:
        self.address, self.client, self.path, self.stack = cluster.address, client, path, stack
        self.name = str(path)
        (path / "job.py").write_text(JOB)
        for name, command in {"job": (sys.executable, "-S", "job.py"), "cli": CLI}.items():
            (path / name).write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
            (path / name).chmod(0o755)

    def start(
        self,
        place: str,
        text: str,
        *,
        verb: str = "lock",
        grace: str = "10m",
        before: str = "",
        under: str = "",
    ) -> None:
        """Start the script.

        Args:
            before: runs in the same session and process group, but not under the lock.
            under: a command that executes the wrapper.
        """
        self.keyboard, terminal = os.openpty()
        self.stack.callback(os.close, self.keyboard)
        self.stack.callback(os.close, terminal)
        session = ["setsid", "--ctty"] if place == TERMINAL else ["setsid"]
        wrapper = ["./cli", *verb.split(), self.name, "--kill-after", grace, "--", "sh", "-c", text]
        self.wrapper = subprocess.Popen(
            ["env", "--default-signal", *session, "sh", "-c", f"{before} exec {under} {shlex.join(wrapper)}"],
            stdin=terminal,
            cwd=self.path,
            env={**os.environ, "RAFTCOORD_ADDRESS": self.address},
        )
        self.stack.callback(self.wrapper.wait)
        self.stack.callback(self.wrapper.kill)

    def job(self, name: str) -> int:
        """Wait for a job to start, and return its PID."""
        log = self.path / f"{name}.log"
        assert eventually(lambda: log.exists() and log.read_text())
        process = psutil.Process(int(log.read_text().split()[0]))
        self.stack.callback(kill, process)
        return process.pid

    def signals(self, name: str) -> list[str]:
        return (self.path / f"{name}.log").read_text().split()[1:]

    def cause(self, event: str) -> None:
        if event == "loss":
            holder = Lock(self.name, client=self.client).holder()
            assert holder is not None
            Admin(self.address).end_session(holder.session_id)
        elif event == "ctrl-c":
            os.write(self.keyboard, b"\x03")
        elif event == "kill-group":
            os.killpg(self.wrapper.pid, signal.SIGKILL)
        else:
            self.wrapper.send_signal(signal.Signals[event])

    def end(self, event: str) -> int:
        """Cause the event, wait for the wrapper and its reaper, and return the wrapper's exit code."""
        children = psutil.Process(self.wrapper.pid).children()
        (reaper,) = [child.pid for child in children if os.getsid(child.pid) == child.pid]
        self.cause(event)
        code = self.wrapper.wait(60)
        assert eventually(lambda: not is_alive(reaper))
        return code


def kill(process: psutil.Process) -> None:
    with contextlib.suppress(psutil.NoSuchProcess):
        process.kill()
