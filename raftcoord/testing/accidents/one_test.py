"""The plugin of the pytest that runs in a worker: it collects one test, and hands it over."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, Final

import pytest

# What the user's command line says to the pytest that has started this one, and not to this one.
_OPTION_OVERRIDES: Final[dict[str, Any]] = {
    "keyword": "",
    "markexpr": "",
    "deselect": None,
    "ignore": None,
    "ignore_glob": None,
    "collectonly": False,
    "lf": False,
    "failedfirst": False,
    "newfirst": False,
    "stepwise": False,
    "stepwise_skip": False,
    "cacheclear": False,
    "maxfail": 0,
    "usepdb": False,
    "trace": False,
    "setupplan": False,
    "setuponly": False,
    "setupshow": False,
    "xmlpath": None,
    "runxfail": True,  # the other one judges that
    "numprocesses": None,
    "dist": "no",
    "tx": [],
    "looponfail": False,
}


class SingleTestPlugin:
    """Collects one test.

    Args:
        test: an argument of pytest.
        run: takes the test, and does not return.

    Attributes:
        problem: why there is none.
    """

    def __init__(self, test: str, run: Callable[[pytest.Item], object]) -> None:
        self._test, self._run = test, run
        self.problem = ""

    @pytest.hookimpl(wrapper=True)
    def pytest_cmdline_parse(self) -> Generator[None, pytest.Config, pytest.Config]:
        """Leave out what concerns other tests."""
        config = yield
        config.args = [self._test]
        for name, value in _OPTION_OVERRIDES.items():
            if hasattr(config.option, name):
                setattr(config.option, name, value)
        return config

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        """Keep why a file cannot be imported."""
        if report.failed:
            self.problem = report.longreprtext

    def pytest_internalerror(self, excrepr: object) -> None:
        """Keep what has failed in pytest or in a plugin."""
        self.problem = str(excrepr)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Hand the test over."""
        if session.items:
            self._run(session.items[0])
        self.problem = self.problem or f"pytest does not find {self._test} in an interpreter of its own"
        return True
