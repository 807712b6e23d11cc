"""Replays `console` blocks: runs their commands, checks the output, and sends signals for control keys."""

import os
import queue
import re
import shlex
import signal
import subprocess
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

WAIT_S: Final = 120.0
INTERRUPT: Final = "^C"
QUIT: Final = "^\\"
ERROR: Final = ("raftcoord: ", "FAILED ")  # how raftcoord and pytest start an error line
ACTIVATE: Final = ". .venv/bin/activate"  # the tests already run in a virtual environment


class Terminal:
    """A terminal that runs one command at a time.

    Args:
        directory: the working directory.
        environment: the commands' environment variables; `export` updates them.
        own: maps command lines to functions that simulate them, instead of running them in a shell.
    """

    def __init__(
        self,
        directory: Path,
        environment: dict[str, str],
        own: Mapping[str, Callable[[], None]] | None = None,
    ) -> None:
        self._folder = directory
        self._own = {ACTIVATE: lambda: None, **(own or {})}
        self._environment = environment
        self._process: subprocess.Popen[str] | None = None
        self._lines: queue.Queue[str | None] = queue.Queue()
        self._reader = threading.Thread()
        self._command = ""
        self._skips = False  # whether the page omits the next lines of output
        self._may_fail = False  # whether the page shows an error

    def play(self, text: str, pattern: Callable[[str], re.Pattern[str]]) -> None:
        """Replay a block. Raises AssertionError if a command fails or its output differs."""
        lines = re.sub(r"\\\n\s*", "", text).splitlines()
        for line in lines:
            key = next((key for key in (INTERRUPT, QUIT) if line.startswith(key)), None)
            if key is not None:
                self._press(key)
            elif line.startswith("$ "):
                self.check_rest(wait=True)
                self._run(line.removeprefix("$ "))
            elif line != "…":
                self._expect(line, pattern(line))
            self._skips = line == "…"
        if lines and lines[-1].startswith("$ "):  # no output shows that it has run, and `close` kills it
            self.check_rest(wait=True)

    def check_rest(self, *, wait: bool = False) -> None:
        """If the command has exited, check that it succeeded and printed no more than the page shows.

        Args:
            wait: wait for the command to exit first.
        """
        if self._process is None or not (wait or self._process.poll() is not None):
            return
        status = self._end(self._process)
        rest = list(iter(lambda: self._lines.get(timeout=WAIT_S), None))
        is_right = (status == 0 or self._may_fail) and (self._skips or not rest)
        assert is_right, f"{self._command!r} exited with {status}, and also printed {rest}"

    def close(self) -> None:
        """Kill the running command, if any."""
        if self._process is not None:
            self._press(QUIT)

    def _run(self, command: str) -> None:
        if command in self._own:
            self._own[command]()
            return
        if command.startswith("export "):
            name, _, value = shlex.split(command)[1].partition("=")
            self._environment[name] = value
            return
        self._command, self._may_fail = command, False
        self._lines = queue.Queue()
        self._process = self._spawn(command)
        self._reader = threading.Thread(target=_read, args=(self._process, self._lines), daemon=True)
        self._reader.start()

    def _spawn(self, command: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            command,
            shell=True,
            cwd=self._folder,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def _signal(self, process: subprocess.Popen[str], key: str) -> None:
        os.killpg(process.pid, signal.SIGINT if key == INTERRUPT else signal.SIGKILL)  # SIGQUIT dumps core

    def _expect(self, shown: str, pattern: re.Pattern[str]) -> None:
        skipped: list[str] = []
        while True:
            try:
                line = self._lines.get(timeout=WAIT_S)
            except queue.Empty:
                raise AssertionError(f"{self._command!r} did not print {shown!r}, only {skipped}") from None
            if line is None:
                raise AssertionError(f"{self._command!r} exited without {shown!r}, and printed {skipped}")
            if pattern.fullmatch(line):
                self._may_fail |= line.startswith(ERROR)
                return
            assert self._skips, f"{self._command!r} printed {line!r}, not {shown!r}"
            skipped.append(line)

    def _press(self, key: str) -> None:
        assert self._process is not None, "the page presses a key, but no command is running"
        if self._process.poll() is None:
            self._signal(self._process, key)
        self._end(self._process)  # output after the signal is not checked

    def _end(self, process: subprocess.Popen[str]) -> int:
        status = process.wait(WAIT_S)
        self._reader.join(WAIT_S)
        self._process = None
        return status


def _read(process: subprocess.Popen[str], lines: queue.Queue[str | None]) -> None:
    assert process.stdout is not None
    with process.stdout as output:
        for line in output:
            lines.put(line.rstrip())
    lines.put(None)
