"""Planted bugs in the synchronous API: calls from threads, and their interruption."""

from collections.abc import Iterator
from typing import Any

from raftcoord.sync.interrupt_safe_exit import interrupt_safe_exit
from raftcoord.sync.thread_calls import CallLoop, ThreadCall
from tests.simulation.broken.registry import patched, variant


@variant
def interrupted_thread_keeps_its_grant() -> Iterator[None]:
    """A grant that arrives just as its thread is interrupted is not undone."""
    cancel = ThreadCall.cancel

    def broken(call: Any) -> None:
        call.receipt.is_accepted = True
        cancel(call)

    with patched(ThreadCall, cancel=broken):
        yield


@variant
def slow_thread_loses_its_grant() -> Iterator[None]:
    """A grant is undone if its thread has not yet accepted it when the call completes."""

    def broken(loop: Any, receipt: Any) -> None:
        receipt.is_accepted = False
        receipt.settle()

    with patched(CallLoop, settle_later=broken):
        yield


@variant
def with_block_skips_release() -> Iterator[None]:
    """Leaving a synchronous `with` block does not release the lock."""

    def broken(block: Any, kept: Any, *arguments: Any) -> None:
        kept.clear()

    with patched(interrupt_safe_exit, _exit=broken):
        yield
