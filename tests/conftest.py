"""For all tests: how many examples they try, `--rewrite`, interrupts, limits, and who runs beside whom.

With `pytest tests/transcripts --rewrite`, the transcripts are rewritten from what the machine answers now.
Read the diff afterwards.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import signal
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Final

import pytest
from _pytest.runner import runtestprotocol

from raftcoord.client import client
from raftcoord.local.ports import ReservedPort
from raftcoord.sync import client as sync_client

# These start clusters of real processes. The tests of such a folder run one after the other, so that few
# clusters run at a time. They come first, the longest folder before all: all others are given to the workers
# file by file, and fill the time that is left.
WITH_PROCESSES: Final = ("integration", "manual", "dask", "jepsen")
# One worker would need longer for `integration` than the others for all the rest. Two share it, from here on.
SECOND_HALF: Final = "test_first_release.py"

# A test that hangs fails after this time with the stacks of all threads, and ends what it started. No test is
# near it, also on a busy machine. If that does not end it, `faulthandler_exit_on_timeout` ends the process.
LIMIT_S: Final = 600

WORKERS_MAX: Final = 8

# A shell that runs the tests in the background has them ignore SIGINT. The processes that they start would
# inherit that, and could not be interrupted.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="rewrite the transcripts from what happens now")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Say how many examples Hypothesis tries, unless a test says another number: others in each run."""
    if all(Path(__file__).with_name("accidents") in Path(one).resolve().parents for one in config.args):
        return  # each of these tests starts a pytest of its own, and none needs Hypothesis
    from hypothesis import settings

    # A busy machine makes an example slow, which is no failure.
    settings.register_profile("everyday", max_examples=10, deadline=None)
    settings.register_profile("thorough", max_examples=100, deadline=None)
    settings.load_profile("everyday")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and tests stay until the end: searching them for garbage again and again finds none."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_xdist_auto_num_workers() -> Generator[None, int, int]:
    """Tests with processes wait much of their time: three workers keep two cores busy."""
    cores = yield
    return min(cores + (cores + 1) // 2, WORKERS_MAX)


def folder_of(item: pytest.Item) -> str:
    return group_of(item.path)[0]


@functools.cache
def group_of(path: Path) -> tuple[str, str]:
    """Return the folder of a file of tests below this one, and the file's name."""
    folder, *_, file = path.relative_to(Path(__file__).parent).parts
    return folder, file


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """After the last test of a folder, end the clusters that its tests share: idle ones need time, too."""
    folder = folder_of(item)
    if nextitem is None or folder not in WITH_PROCESSES or folder_of(nextitem) == folder:
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    runtestprotocol(item, nextitem=None)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    order = {folder: place for place, folder in enumerate(WITH_PROCESSES)}
    items.sort(key=lambda item: order.get(folder_of(item), len(order)))
    has_limit = config.pluginmanager.hasplugin("timeout")  # the tool for mutations has limits of its own
    for item in items:
        if has_limit and item.get_closest_marker("timeout") is None:
            # By a signal, and not by a thread that ends the process: other tests go on, fixtures clean up.
            item.add_marker(pytest.mark.timeout(LIMIT_S, method="signal"))
        folder, file = group_of(item.path)
        half = "-2" if folder == "integration" and file >= SECOND_HALF else ""
        item.add_marker(pytest.mark.xdist_group(folder + half if folder in WITH_PROCESSES else file))


@pytest.fixture(autouse=True, scope="module")
def no_client_is_left() -> Iterator[None]:
    """Objects of later files would use it, or it would call at a port that has become another server's."""
    yield
    left: list[object] = []
    shared = {each.aio for each in sync_client.registry._shared.values()}  # by objects with an address
    for registry in (client.registry, sync_client.registry):
        left += registry.clients
        registry.forget_all()
    in_use = sync_client.clients_in_use()
    left += [each for each in in_use if each not in shared]
    sync_client.call(sync_client._close_together(in_use))
    assert not left, "a test of this file has left a client open"


@pytest.fixture(scope="session")
def nobody() -> Iterator[str]:
    """An address that refuses connections. Its port is kept, so that no other program can be there."""
    with contextlib.closing(ReservedPort()) as kept:
        yield kept.address


@pytest.fixture
def rewrite(request: pytest.FixtureRequest) -> bool:
    return bool(request.config.getoption("--rewrite", default=False))
