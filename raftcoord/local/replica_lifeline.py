"""Starts, stops and pauses the replica processes of a `LocalCluster` on Linux and macOS.

`windows_lifeline.py` has the same class for Windows.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from raftcoord.local.lifeline import Lifeline

assert sys.platform != "win32"


class ReplicaLifeline(Lifeline):
    """The lifeline of a cluster's replicas."""

    def start_replica(
        self, command: Sequence[str], env: Mapping[str, str], **options: Any
    ) -> subprocess.Popen[bytes]:
        """Run a replica's `command`, which starts with a Python executable, and add its `--lifeline`.

        Args:
            options: passed to `subprocess.Popen`.
        """
        return self.start(
            [*command, "--lifeline", str(self.read_end)],
            env=env,
            pass_fds=(self.read_end,),
            start_new_session=True,  # Ctrl-C in the owner's terminal must not reach the replicas
            **options,
        )

    def terminate(self, process: subprocess.Popen[bytes]) -> None:
        """Ask a replica to shut down gracefully. Does not wait."""
        process.send_signal(signal.SIGTERM)

    def pause(self, process: subprocess.Popen[bytes]) -> None:
        """Pause a running replica, and wait until it has stopped."""
        process.send_signal(signal.SIGSTOP)
        # The signal is asynchronous: until it takes effect, the replica could still respond.
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self, process: subprocess.Popen[bytes]) -> None:
        """Resume a paused replica."""
        process.send_signal(signal.SIGCONT)
