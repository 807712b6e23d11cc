"""A pytest plugin for CI. With RAFTCOORD_TEST_STRICT=1, deprecation warnings and unexpected skips fail.

A skip would otherwise hide a whole suite whose tool failed to install.
"""

import os
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Final, TypeVar

import pytest

IS_STRICT: Final = os.environ.get("RAFTCOORD_TEST_STRICT") == "1"

# Interpreter options that give a child process the warning filters of the test run (see pyproject.toml).
_DEPRECATIONS: Final = (
    () if IS_STRICT else ("DeprecationWarning", "PendingDeprecationWarning", "FutureWarning")
)
# Tests fork processes that have threads on purpose. Since 3.15, the warning about it can raise.
_IGNORE_FORK: Final = "ignore:This process:DeprecationWarning"
# Dask warns if this step takes over a second, which depends only on the machine's load.
_IGNORE_SLOW_DISK: Final = "ignore:Creating scratch directories is taking:UserWarning"
WARNING_OPTIONS: Final = (
    "-Werror",
    *(f"-Wignore::{category}" for category in _DEPRECATIONS),
    f"-W{_IGNORE_FORK}",
    f"-W{_IGNORE_SLOW_DISK}",
)

# The start of each allowed skip message, and why CI may skip that test.
ALLOWED_SKIPS: Final = {
    "`make gateway-limits` runs it": "takes minutes; CI runs a smaller size",
    "needs Porcupine": "an optional second checker that no package manager has",
    "because it can": "tests that a chaos test can skip",
    "RAFTCOORD_TEST_HISTORIES is not set": "Porcupine's histories are not in this repository",
}
if sys.platform != "linux":
    ALLOWED_SKIPS["only Linux"] = "the test stage runs it on Linux"
if sys.platform == "win32" or os.geteuid() != 0:
    ALLOWED_SKIPS["only root can"] = "the test stage runs it as root"
if not (Path(__file__).parents[2] / ".git").exists():
    ALLOWED_SKIPS["needs a git checkout"] = "the test stage runs it in a checkout"
if not Path("/sys/fs/cgroup/systemd").exists():
    ALLOWED_SKIPS["needs the systemd hierarchy of cgroup v1"] = "a property of the host's kernel"

_Report = TypeVar("_Report", pytest.TestReport, pytest.CollectReport)


def pytest_configure(config: pytest.Config) -> None:
    if IS_STRICT:
        config.addinivalue_line("filterwarnings", "error")  # the last filter wins
        config.addinivalue_line("filterwarnings", _IGNORE_FORK)
    config.addinivalue_line("filterwarnings", _IGNORE_SLOW_DISK)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_unexpected_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_unexpected_skip((yield))


def _fail_unexpected_skip(report: _Report) -> _Report:
    if IS_STRICT and report.skipped and not hasattr(report, "wasxfail"):
        message = report.longrepr[2].removeprefix("Skipped: ")
        if not message.startswith(tuple(ALLOWED_SKIPS)):
            report.outcome = "failed"
            report.longrepr = f"Skipped, but not listed in tests/support/strict_run.py: {message}"
    return report
