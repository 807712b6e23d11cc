"""An interrupted block releases its own grant, and never the grant of an outer or a later block.

The fake replica grants every request, so that the blocks of every kind of lock can nest.
"""

import asyncio
import contextlib
import functools
import itertools
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import pytest

import raftcoord
from raftcoord import dask
from raftcoord.objects.store.operations import Commit
from raftcoord.sync.loop_thread import call, loop_thread
from tests.support.fake_replica import Peer, ok, scripted, threaded
from tests.support.interrupt_helpers import enter, kept, pytestmark, until
from tests.support.interrupting import interrupted_in_this_thread

__all__ = ["pytestmark"]

LOCKS: dict[str, Callable[[raftcoord.Client], Any]] = {
    "Lock": lambda client: raftcoord.Lock("n", client),
    "RLock": lambda client: raftcoord.RLock("n", client),
    "fenced RLock": lambda client: raftcoord.RLock("n", client, fenced=True),
    "MultiLock": lambda client: raftcoord.MultiLock(["n"], client),
    "RWLock": lambda client: raftcoord.RWLock("n", client),
    "Semaphore": lambda client: raftcoord.Semaphore(9, "n", client),
    "Election": lambda client: raftcoord.Election("n", client=client),
    "dask.Lock": lambda client: dask.Lock("n", address=client.address),
    "fenced dask.Lock": lambda client: dask.Lock("n", address=client.address, fenced=True),
    "dask.MultiLock": lambda client: dask.MultiLock(["n"], address=client.address),
    "dask.Semaphore": lambda client: dask.Semaphore(9, "n", address=client.address),
}
# Each kind of lock, with the method that returns the context manager. None is `with lock`.
BLOCKS = [
    *((kind, None) for kind in LOCKS if kind != "RWLock"),
    *((kind, "hold") for kind in ("Lock", "RLock", "MultiLock", "Semaphore", "Election")),
    ("RWLock", "read"),
    ("RWLock", "write"),
]


@contextlib.contextmanager
def after_skipped_exit(block: Callable[[], Any]) -> Iterator[None]:
    """Interrupt a block on entry to `__exit__`, and keep its release queued until the thread's next call."""
    is_paused, resume = threading.Event(), threading.Event()

    def pause() -> None:
        is_paused.set()
        resume.wait()

    def pause_loop_in_block() -> None:
        with block():
            loop_thread().loop.call_soon_threadsafe(pause)
            is_paused.wait()

    def resume_at_call(frame: FrameType, event: str, argument: object) -> None:
        if frame.f_code is call.__code__:
            resume.set()

    try:
        assert interrupted_in_this_thread(0, pause_loop_in_block, "interrupt_safe_exit._exit")
        sys.setprofile(resume_at_call)
        yield
    finally:
        sys.setprofile(None)
        resume.set()


def check_every_point(
    client: raftcoord.Client, peer: Peer, kind: str, method: str | None, is_nested: bool
) -> None:
    """Run three blocks in a row: the first skips its exit, the second is interrupted, the third is not."""
    lock = LOCKS[kind](client)
    block = getattr(lock, method) if method else lambda: lock

    def holds_only(grants: set[int]) -> bool:
        return kept(peer) == grants

    enter(block())  # the first use may import modules
    for place in itertools.count():
        peer.requests.clear()
        with block() if is_nested else contextlib.nullcontext():
            outer = kept(peer)
            with after_skipped_exit(block):
                where = interrupted_in_this_thread(place, lambda: enter(block()), "")
            enter(block())  # raises NotHolder if the cleanup has released this block's grant
            until(functools.partial(holds_only, outer), client, f"wrong grants after {where}")
        assert not kept(peer), where
        if where is None:
            break
    assert place > 15


@pytest.mark.slow
@pytest.mark.parametrize("is_nested", [False, True], ids=["outermost", "nested"])
@pytest.mark.parametrize(("kind", "method"), BLOCKS)
@threaded(answers=scripted({Commit: lambda request: ok(request, [request.sequence])}))
def test_consecutive_blocks_interrupted_at_any_point_release_only_their_own_grants(
    peer: Peer, kind: str, method: str | None, is_nested: bool
) -> None:
    with raftcoord.Client(peer.address) as client:  # the current client, which Dask's locks use too
        check_every_point(client, peer, kind, method, is_nested)


@threaded()
def test_entering_a_block_twice_keeps_its_lock(client: raftcoord.Client, peer: Peer) -> None:
    with (block := raftcoord.Lock("n", client).hold()):
        with pytest.raises(RuntimeError, match="already used"):
            enter(block)
        client.run(asyncio.sleep(0))
        assert kept(peer)
