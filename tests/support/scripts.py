"""Runs Python source in a new interpreter."""

import os
import subprocess
import sys
import textwrap

_TIMEOUT_S = 120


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
