"""The pytest plugin, which provides raftcoord's fixtures.

pytest loads this module in every run where raftcoord is installed, so it imports only pytest and does no work
until a test uses a fixture.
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
_ONE_RUN: Final = "raftcoord.testing.accidents.one_run"  # imported only in worker interpreters


@pytest.fixture(scope="session")
def raftcoord_cluster() -> Iterator[LocalCluster]:
    """A three-replica `LocalCluster` on loopback, shared by the whole test session."""
    from raftcoord.local.local_cluster import LocalCluster

    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
def raftcoord_client(raftcoord_cluster: LocalCluster) -> Iterator[Client]:
    """A new client with a unique namespace for each test. Replicas that earlier tests stopped are restarted.

    To access the test's objects from another client, pass the same namespace:
    `Client(raftcoord_client.address, namespace=raftcoord_client.namespace)`.
    """
    import uuid

    from raftcoord import Client

    raftcoord_cluster.heal()
    with Client(raftcoord_cluster.address, namespace=f"test-{uuid.uuid4().hex}", token="") as client:
        yield client


@pytest.fixture
def raftcoord_accidents() -> Accidents:
    """Runs application code on simulated replicas with injected faults. The test runs once per seed."""
    from raftcoord.testing.accidents.one_run import current_accidents

    return current_accidents()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the command-line options for `raftcoord_accidents`."""
    group = parser.getgroup("raftcoord")
    group.addoption(
        "--raftcoord-seed", type=int, metavar="N", help=f"run {_ACCIDENTS} tests with only this seed"
    )
    group.addoption(
        "--raftcoord-seeds",
        type=int,
        metavar="COUNT",
        help=f"run {_ACCIDENTS} tests with COUNT seeds, overriding the {_MARK} marker",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Register the `raftcoord_seeds` marker."""
    config.addinivalue_line("markers", f"{_MARK}(count): the number of seeds for a {_ACCIDENTS} test")


def _needs_seed_runs(item: pytest.Item) -> bool:
    """Whether the test uses `raftcoord_accidents` and this is the parent pytest, not a worker."""
    return _ACCIDENTS in getattr(item, "fixturenames", ()) and _ONE_RUN not in sys.modules


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: Any) -> None:
    """Skip fixture setup for a simulated test; the workers set up its fixtures for each seed."""
    if _needs_seed_runs(item):
        item.fixturenames = [_ACCIDENTS]
        item.funcargs[_ACCIDENTS] = None


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a simulated test in worker interpreters, once per seed."""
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
    """Return a callback that shows the number of passed seeds, if the output is a terminal."""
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
