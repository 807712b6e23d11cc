"""Runs `python -m jepsen_tests live` as an operator would, and follows its output."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from jepsen_tests.history import read_events
from jepsen_tests.hosts.replica import ROOT

WAIT_S = 240


class LiveProcess:
    """A live run in `directory`. `settings` are its only RAFTCOORD_* variables."""

    def __init__(self, directory: Path, arguments: str = "", wrapper: str = "env", **settings: str) -> None:
        directory.mkdir(exist_ok=True)
        self.run, self._log = directory / "run", directory / "output"
        environment = {name: text for name, text in os.environ.items() if not name.startswith("RAFTCOORD_")}
        environment |= {f"RAFTCOORD_{name.upper()}": text for name, text in settings.items()}
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
        command = [wrapper, sys.executable, "-m", "jepsen_tests", "live", "--folder", "run"]
        command += arguments.split()
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)

    def __enter__(self) -> LiveProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()

    @property
    def output(self) -> str:
        return self._log.read_text(encoding="utf-8")

    def wait_for(self, text: str) -> None:
        """Wait until the run has printed `text`."""
        deadline = time.monotonic() + WAIT_S
        while True:
            is_running = self._process.poll() is None
            if text in self.output:
                return
            assert is_running, f"the run ended without printing {text!r}:\n{self.output}"
            assert time.monotonic() < deadline, f"the run did not print {text!r}:\n{self.output}"
            time.sleep(0.05)

    def wait_for_successes(self, count: int, f: str = "") -> None:
        """Wait until `count` more calls have succeeded, of the function `f` or of any function."""

        def successes() -> int:
            events = (event for path in self.run.glob("client-*.jsonl") for event in read_events(path))
            return sum(event["type"] == "ok" and f in ("", event["f"]) for event in events)

        wanted, deadline = successes() + count, time.monotonic() + WAIT_S
        while successes() < wanted:
            assert self._process.poll() is None, self.output
            assert time.monotonic() < deadline, self.output
            time.sleep(0.1)

    def press_ctrl_c(self) -> None:
        self.send_signal(signal.SIGINT)

    def send_signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def exit_code(self) -> int:
        code = self._process.wait(WAIT_S)
        assert "Traceback" not in self.output, self.output
        return code

    def results(self) -> dict[str, Any]:
        """Wait for the run to end, and return its `results.json`."""
        code = self.exit_code()
        found: dict[str, Any] = json.loads((self.run / "results.json").read_text(encoding="utf-8"))
        assert code == (found["verdict"] != "VALID"), self.output
        return found
