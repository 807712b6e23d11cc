"""Follows the README, the quick start and the worker-pool tutorial in a fresh virtual environment."""

import os
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from tests.manual.pages import Reader, blocks_of, pattern_of
from tests.manual.terminals import INTERRUPT, Terminal
from tests.windows.processes import interrupt, kill_tree, press_ctrl_c, read_until, run, running, start

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
CLONE = ROOT / "clone"  # `.ci/windows` creates it
PAGES = ROOT / "docs" / "getting-started"


def command_of(line, environment):
    """Split a command line as a shell does. Wine has no PowerShell, and its cmd.exe loses exit codes."""
    program, *arguments = shlex.split(line, comments=True)
    return [shutil.which(program, path=environment["PATH"]), *arguments]


class WindowsTerminal(Terminal):
    def _spawn(self, command):
        return start(*command_of(command, self._environment), cwd=self._folder, env=self._environment)

    def _signal(self, process, key):
        (press_ctrl_c if key == INTERRUPT else kill_tree)(process)


class WindowsReader(Reader):
    def _make_terminal(self, title):
        return WindowsTerminal(self._folder, dict(self._environment))


def readme_commands():
    """Return the commands in the README's line for Windows."""
    blocks = blocks_of((CLONE / "README.md").read_text("utf-8"))
    (line,) = (block.text for block in blocks if block.kind == "powershell")
    commands = [shlex.split(command.replace("\\", "/")) for command in line.split(";")]
    return [[sys._base_executable if name == "python" else CLONE / name, *rest] for name, *rest in commands]


@pytest.fixture(scope="module")
def scripts():
    """Install raftcoord as the README says, and return the virtual environment's directory of programs."""
    for command in readme_commands()[:-1]:
        run(*command, cwd=CLONE)
    return CLONE / ".venv" / "Scripts"


@pytest.fixture
def environment(scripts, own_environment):
    """Activate the virtual environment, and run `raftcoord up` as both pages do first."""
    # Unbuffered, because the pages show a terminal and the tests read a pipe.
    activated = own_environment | {"PATH": f"{scripts};{os.environ['PATH']}", "PYTHONUNBUFFERED": "1"}
    with running(scripts / "raftcoord", "up", env=activated) as up:
        assert read_until(up, "Other users").startswith("3 replicas are up. Ctrl-C stops them.\n")
        yield activated
        interrupt(up)


def test_readme_runs_the_demo(scripts):
    assert b"Nothing was lost" in run(*readme_commands()[-1], cwd=CLONE).stdout


def test_quick_start(scripts, environment):
    _up, commands, program, output = blocks_of((PAGES / "quickstart.md").read_text("utf-8"))
    for line in commands.text.splitlines():
        run(
            *command_of(line, environment),
            env=environment,
            code=1 if line.startswith("raftcoord lock") else 0,
        )
    printed = run(scripts / "python", "-c", program.text, env=environment)
    assert printed.stderr == b""  # it has started no private cluster
    assert pattern_of(output.text, numbers_vary=True).fullmatch(printed.stdout.decode().replace("\r\n", "\n"))


def test_worker_pool_tutorial(tmp_path, environment):
    page = (PAGES / "tutorial-worker-pool.md").read_text("utf-8")
    end = page.index("## Finish the job before stopping")  # `raftcoord worker` refuses to run on Windows
    WindowsReader(tmp_path, environment, {}).follow(page[page.index("## Write a worker") : end])
