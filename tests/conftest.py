"""Configuration shared by all tests: Hypothesis profiles, timeouts and parallel scheduling.

`pytest tests/transcripts --rewrite` regenerates the transcripts from the state machine's current results.
Review the diff afterwards.
"""

import contextlib
import functools
import gc
import signal
import sys
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Final

import pytest
from _pytest.runner import runtestprotocol

from raftcoord.client import client
from raftcoord.client.process.leaks import unclosed_clients
from raftcoord.local.ports import ReservedPort
from raftcoord.sync import client as sync_client
from tests.support import expected_leaks, strict_run
from tests.support.neutral_environment import neutralize_environment

# Suites that start clusters of real processes. Each runs serially on one worker, so that few clusters are up
# at a time. They are scheduled first, longest first; all other tests fill the remaining time file by file.
WITH_PROCESSES: Final = (
    "integration",
    "manual",
    "hosts",
    "dask",
    "contract",
    "jepsen",
    "http_api",
    "conformance",
    "thread_pauses",
)
# `integration` alone would keep one worker busy after the others finish, so it is split in two at this file.
SECOND_HALF: Final = "test_first_release.py"

# `make package` and `make test-kubernetes` name these tests, and install the tools that they need.
collect_ignore = ["chart"]
if sys.platform != "win32":
    collect_ignore.append("windows")  # `make test-windows`

# A test that hangs fails after this long, with the stacks of all threads, and its fixtures clean up. No test
# comes close, even on a busy machine. If the signal does not end it, `faulthandler_exit_on_timeout` does.
LIMIT_S: Final = 600
# The signal method lets fixtures clean up and the other tests continue, but Windows lacks its signal.
LIMIT_METHOD: Final = "signal" if hasattr(signal, "SIGALRM") else "thread"

WORKERS_MAX: Final = 8

# A shell starts background jobs with SIGINT ignored. Child processes would inherit that, and the tests could
# not interrupt them.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="regenerate the transcripts")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Hide the user's environment, and set how many random examples Hypothesis tries by default."""
    neutralize_environment(config)
    config.pluginmanager.register(strict_run)
    config.pluginmanager.register(expected_leaks)
    if all(Path(__file__).with_name("chaos") in Path(one).resolve().parents for one in config.args):
        return  # these tests start pytest in subprocesses, and none needs Hypothesis
    from hypothesis import settings

    # No deadline: a slow example on a busy machine is not a failure. If `CI` is set, Hypothesis would
    # otherwise derandomize, and reject `--hypothesis-seed`.
    settings.register_profile("everyday", max_examples=10, deadline=None, derandomize=False)
    settings.register_profile("thorough", max_examples=100, deadline=None, derandomize=False)
    settings.register_profile("exhaustive", max_examples=1000, deadline=None, derandomize=False)
    settings.load_profile("everyday")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Disable the garbage collector during collection, which creates only long-lived objects."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, object, object]:
    """Postpone automatic full garbage collections until the test has ended. `gc.collect` still works.

    A full collection scans all collected tests. On a busy machine, that pauses the test and its in-process
    clients and replicas for seconds, while their real timeouts keep running.
    """
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, 2**31 - 1)
    try:
        return (yield)
    finally:
        gc.set_threshold(young, middle, old)


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_xdist_auto_num_workers() -> Generator[None, int, int]:
    """Oversubscribe the cores by half, because tests with real processes mostly wait."""
    cores = yield
    return min(cores + (cores + 1) // 2, WORKERS_MAX)


def suite_of(item: pytest.Item) -> str:
    return group_of(item.path)[0]


@functools.cache
def group_of(path: Path) -> tuple[str, str]:
    """Return a test file's top-level directory under `tests`, and its name."""
    suite, *_, file = path.relative_to(Path(__file__).parent).parts
    return suite, file


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """Tear down shared clusters after the last test of a suite, because idle replicas use CPU too."""
    suite = suite_of(item)
    if nextitem is None or suite not in WITH_PROCESSES or suite_of(nextitem) == suite:
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    runtestprotocol(item, nextitem=None)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


@pytest.hookimpl(tryfirst=True)  # xdist must see the groups
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    order = {suite: place for place, suite in enumerate(WITH_PROCESSES)}
    items.sort(key=lambda item: order.get(suite_of(item), len(order)))
    has_limit = config.pluginmanager.hasplugin("timeout")  # the mutation tester has its own timeouts
    for item in items:
        if has_limit and item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(LIMIT_S, method=LIMIT_METHOD))
        suite, file = group_of(item.path)
        half = "-2" if suite == "integration" and file >= SECOND_HALF else ""
        item.add_marker(pytest.mark.xdist_group(suite + half if suite in WITH_PROCESSES else file))


@pytest.fixture(autouse=True, scope="module")
def no_client_is_left() -> Iterator[None]:
    """Fail if a test file leaks a client: later tests would adopt it, or it would dial a reused port."""
    yield
    left: list[object] = []
    shared = {each.aio for each in sync_client.registry._shared.values()}  # owned by handles
    for registry in (client.registry, sync_client.registry):
        left += registry.clients
        registry.forget_all()
    in_use = sync_client.clients_in_use()
    left += [each for each in in_use if each not in shared]
    sync_client.call(sync_client._close_together(in_use))
    assert not left, "a test of this file has left a client open"


@pytest.fixture(autouse=True)
def no_unclosed_client_is_counted() -> None:
    """Keep the warning about unclosed clients from depending on which tests ran earlier."""
    unclosed_clients.__init__()


@pytest.fixture(scope="session")
def refused_address() -> Iterator[str]:
    """An address that refuses connections. The port is reserved, so no other process can listen on it."""
    with contextlib.closing(ReservedPort()) as kept:
        yield kept.address


@pytest.fixture
def rewrite(request: pytest.FixtureRequest) -> bool:
    return bool(request.config.getoption("--rewrite", default=False))
