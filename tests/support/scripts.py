"""Runs Python source in a new interpreter."""

import os
import subprocess
import sys
import textwrap

_TIMEOUT_S = 120
_CTRL_C_AT_IMPORT = """
import signal, sys
from raftcoord.cli import main

class Interrupter:
    module = sys.argv.pop(1)

    def find_spec(self, name, *_):
        if name == self.module:
            self.module = None
            signal.raise_signal(signal.SIGINT)

signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits SIG_IGN
sys.meta_path.insert(0, Interrupter())
main()
"""


def run_script(*parts: str, status: int = 0, **environment: str) -> str:
    """Run the concatenated parts and return their output. Fails on a hang, or if stderr is not empty."""
    source = "\n".join(map(textwrap.dedent, parts))
    try:
        done = subprocess.run(
            [sys.executable, "-u", "-c", source],
            env={**os.environ, **environment},
            capture_output=True,
            text=True,
            timeout=_TIMEOUT_S,
        )
    except subprocess.TimeoutExpired as error:
        raise AssertionError(f"the script hangs; it printed {error.stdout!r} and {error.stderr!r}") from None
    assert (done.returncode, done.stderr) == (status, ""), f"{done.returncode}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def run_cli_with_ctrl_c_at_import(module: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a `raftcoord` command, which receives SIGINT when it first imports `module`."""
    command = [sys.executable, "-c", _CTRL_C_AT_IMPORT, module, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT_S)
