"""Runs `raftcoord worker` as a user would."""

import contextlib
import os
import subprocess
import sys
import textwrap

from tests.support.waiting import eventually

WITHIN_S = 60


class Workers(contextlib.ExitStack):
    """Starts commands in a directory, and kills those that are left at the end."""

    def __init__(self, directory, address):
        super().__init__()
        self.directory, self.environment = directory, {**os.environ, "RAFTCOORD_ADDRESS": address}
        self._log = directory / "stderr"

    def write(self, source, name="app.py"):
        (self.directory / name).write_text(textwrap.dedent(source), "utf-8")

    def start(self, arguments, *, wrapper=(), **options):
        command = [*wrapper, sys.executable, "-m", "raftcoord", "worker", *arguments.split()]
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                command, cwd=self.directory, env=self.environment, stderr=log, **options
            )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    @property
    def stderr(self):
        return self._log.read_text("utf-8")

    def wait_for(self, text, count=1):
        assert eventually(lambda: self.stderr.count(text) >= count), self.stderr

    def stop(self, process):
        process.terminate()
        return process.wait(WITHIN_S)
