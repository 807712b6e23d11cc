"""Fixtures for users' tests; pytest loads this in every run in which raftcoord is installed.

So this module imports only pytest, which is loaded already, and does nothing before a test uses a fixture.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

import pytest

if TYPE_CHECKING:
    from raftcoord import Client
    from raftcoord.local.local_cluster import LocalCluster
    from raftcoord.testing.accidents.run import Accidents

_ACCIDENTS: Final = "raftcoord_accidents"
_MARK: Final = "raftcoord_seeds"
_ONE_RUN: Final = "raftcoord.testing.accidents.one_run"  # loaded only where a test runs in a simulated world


@pytest.fixture(scope="session")
def raftcoord_cluster() -> Iterator[LocalCluster]:
    """Three replica processes on loopback, one cluster for the whole test run."""
    from raftcoord.local.local_cluster import LocalCluster

    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
def raftcoord_client(raftcoord_cluster: LocalCluster) -> Iterator[Client]:
    """A new client for each test; replicas that an earlier test has stopped run again.

    It has a namespace of its own. Another client meets the objects of the test if it gets the same one:
    `Client(raftcoord_client.address, namespace=raftcoord_client.namespace)`.
    """
    import uuid

    from raftcoord import Client

    raftcoord_cluster.heal()
    with Client(raftcoord_cluster.address, namespace=f"test-{uuid.uuid4().hex}", token="") as client:
        yield client


@pytest.fixture
def raftcoord_accidents() -> Accidents:
    """Runs programs on simulated replicas, through accidents. The test runs once for each of many seeds."""
    from raftcoord.testing.accidents.one_run import current_accidents

    return current_accidents()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options for tests with `raftcoord_accidents`."""
    group = parser.getgroup("raftcoord")
    group.addoption(
        "--raftcoord-seed", type=int, metavar="N", help=f"run tests with {_ACCIDENTS} under this seed"
    )
    group.addoption(
        "--raftcoord-seeds",
        type=int,
        metavar="COUNT",
        help=f"run tests with {_ACCIDENTS} under so many seeds",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Declare the mark."""
    config.addinivalue_line("markers", f"{_MARK}(count): how many seeds a test with {_ACCIDENTS} runs")


def _needs_seed_runs(item: pytest.Item) -> bool:
    """Whether a test has to run under many seeds, in interpreters of their own."""
    return _ACCIDENTS in getattr(item, "fixturenames", ()) and _ONE_RUN not in sys.modules


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: Any) -> None:
    """Leave all fixtures of such a test to those who run it."""
    if _needs_seed_runs(item):
        item.fixturenames = [_ACCIDENTS]
        item.funcargs[_ACCIDENTS] = None


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run such a test under its seeds."""
    if not _needs_seed_runs(pyfuncitem):
        return None
    from raftcoord.testing.accidents.seeds import SEEDS_DEFAULT, run_seeds

    config, mark = pyfuncitem.config, pyfuncitem.get_closest_marker(_MARK)
    count = config.getoption("--raftcoord-seeds") or (mark.args[0] if mark is not None else SEEDS_DEFAULT)
    seed = config.getoption("--raftcoord-seed")
    seeds = range(1, count + 1) if seed is None else [seed]
    run_seeds(pyfuncitem, seeds, _progress(config, len(seeds)))
    return True


def _progress(config: pytest.Config, total: int) -> Callable[[int], object]:
    """Return what shows how many seeds have passed, if somebody looks at a terminal."""
    reporter: Any = config.pluginmanager.get_plugin("terminalreporter")
    capture: Any = config.pluginmanager.get_plugin("capturemanager")
    if reporter is None or not reporter.isatty or total == 1:
        return lambda passed: None
    width = len(f" {total}/{total} seeds ")

    def show(passed: int) -> None:
        text = f" {passed}/{total} seeds " if passed < total else ""
        with contextlib.nullcontext() if capture is None else capture.global_and_fixture_disabled():
            reporter.write(text.ljust(width) + "\b" * width, flush=True)

    return show
