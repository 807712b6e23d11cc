"""Ends the replicas after any end of the process that owns them.

There are two pipes, and only the owner has their write ends. Nothing is ever written to the first one: every
replica inherits its read end and exits at end of file. The second one tells the reaper process which
processes to kill, for replicas that cannot read the first one (paused, or still starting).

Invariants:
  1. No other process holds a write end: they are close-on-exec, and a forked child closes them at once.
     Otherwise a worker that the owner forked would keep the cluster running after the owner's end.
  2. The reaper knows every process before it runs its command (`watched.py`).
  3. The reaper runs before the folder exists, so that the folder is removed in any case.
"""

from __future__ import annotations

import contextlib
import logging
import os
import subprocess
import sys
import threading
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import Any

logger = logging.getLogger(__name__)
_REAPER = Path(__file__).with_name("reaper.py")
_WATCHED = Path(__file__).with_name("watched.py")
_REAPER_END_WAIT_S = 15.0

_fork_lock = threading.Lock()
_open_lifelines: weakref.WeakSet[Lifeline] = weakref.WeakSet()


class Lifeline:
    """The two pipes and the reaper of one cluster.

    Args:
        folder: the reaper removes it at the end; None for none.
        share: a descriptor that the reaper keeps open until its end, e.g. a lock.
    """

    def __init__(self, directory: Path | None, *, shared_fd: int | None = None) -> None:
        # A fork between making a pipe and registering it would leave a copy in the child.
        with _fork_lock:
            self.read_end, self._write_end = os.pipe()
            commands, self._commands = os.pipe()
            _open_lifelines.add(self)
        try:
            self._reaper = subprocess.Popen(
                [sys.executable, "-I", "-S", str(_REAPER), str(directory or "")],
                stdin=commands,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                pass_fds=() if shared_fd is None else (shared_fd,),
                start_new_session=True,  # Ctrl-C in the owner's terminal must not reach the reaper
            )
        except BaseException:
            self._close_pipes()
            raise
        finally:
            os.close(commands)

    def start(
        self, command: Sequence[str], *, pass_fds: Sequence[int] = (), **options: Any
    ) -> subprocess.Popen[Any]:
        """Start a command that never outlives the owner, even if that is killed.

        A command that cannot be run ends with 126 or 127, as in a shell, and says so on standard error.

        Args:
            options: as for `subprocess.Popen`.
        """
        starter = [sys.executable, "-I", "-S", str(_WATCHED), str(self._commands)]
        return subprocess.Popen([*starter, *command], pass_fds=(*pass_fds, self._commands), **options)

    def forget(self, pid: int) -> None:
        """Tell the reaper that a process has ended."""
        self._notify_reaper(f"-{pid}\n")

    def close(self) -> None:
        """End the remaining processes, remove the folder, and return when that is done."""
        self._close_pipes()
        try:
            self._reaper.wait(_REAPER_END_WAIT_S)
        except subprocess.TimeoutExpired:
            self._reaper.kill()
            self._reaper.wait()

    def abandon(self) -> None:
        """Drop the pipes in a forked child: the cluster belongs to the parent."""
        self._close_pipes()
        self._reaper.returncode = 0  # not a child of this process; keeps Popen from complaining

    def _notify_reaper(self, line: str) -> None:
        try:
            os.write(self._commands, line.encode())  # below PIPE_BUF, so never half a line
        except BrokenPipeError:
            # The reaper was killed. The replicas still watch their own pipe.
            logger.warning("reaper_gone pid=%d", self._reaper.pid)

    def _close_pipes(self) -> None:
        for name in ("read_end", "_write_end", "_commands"):
            descriptor = getattr(self, name)
            setattr(self, name, -1)
            if descriptor >= 0:
                with contextlib.suppress(OSError):
                    os.close(descriptor)


def _after_fork_in_child() -> None:
    _fork_lock.release()
    for lifeline in list(_open_lifelines):
        lifeline.abandon()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_fork_lock.acquire, after_in_parent=_fork_lock.release, after_in_child=_after_fork_in_child
    )
