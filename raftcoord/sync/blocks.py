"""The end of a `with` block, which also comes if Python never gets to the code of `__exit__`.

A thread can be interrupted at the very beginning of a function, where the function cannot notice it. If that
happens in `__exit__`, the lock would stay held. But `with` keeps what it calls at the end of the block, and
drops it then, called or not.

Invariants:
  1. When that object is dropped, and the block still holds its grant, the loop thread gives the grant back.
     No Python code runs in between, so nothing can interrupt that.
  2. The end of a block gives back what its beginning has acquired, also if another thread runs it.
  3. Only `with` begins a block: whoever else looks at `__exit__`, such as a debugger, gives nothing back.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from opcode import opname
from types import FrameType, MethodType, TracebackType
from typing import Any, Final, Protocol, TypeAlias, TypeVar

from raftcoord.client.ownership import on_behalf_of, set_caller
from raftcoord.sync.loop_thread import is_exiting, loop_thread

_ATTRIBUTE_OPCODES: Final = (
    "LOAD_ATTR",
    "LOAD_METHOD",
    "CALL",
    "PRECALL",
)  # `with` has an instruction of its own


class _AsyncBlock(Protocol):
    """An asyncio object whose `async with` block does the work."""

    def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> Coroutine[Any, Any, None]: ...


class _Block(Protocol):
    """What begins a `with` block."""

    def _entered(self) -> _AsyncBlock: ...

    def _still_holds(self) -> Callable[[], bool]:
        """Return what tells later whether a block that begins now still holds its grant."""


_B = TypeVar("_B", bound=_Block)
_Exit: TypeAlias = Callable[
    [_B, type[BaseException] | None, BaseException | None, TracebackType | None], None
]


class _ExitFinalizer(weakref.ref[Any]):
    """Refers to what `with` has kept; called on the loop thread after that was dropped."""

    release: Callable[[], object] = bool  # nothing, unless the block was about to begin

    def __call__(self) -> None:
        self.release()


class ends_block:  # noqa: N801  # a decorator
    """Make a method the `__exit__` of its class."""

    def __init__(self, method: _Exit[Any]) -> None:
        self._method: Final = method
        functools.update_wrapper(self, method)  # type: ignore[arg-type]

    def __get__(self, block: _Block | None, kind: type | None = None) -> Any:
        if block is None:
            return self._method
        finalizers: list[_ExitFinalizer] = []
        try:
            if not _is_with(sys._getframe(1)):
                return MethodType(self._method, block)
            owner = threading.current_thread()
            end = functools.partial(self._exit, finalizers, block, owner)
            finalizer = _ExitFinalizer(end, loop_thread().loop.call_soon_threadsafe)
            finalizer.release = functools.partial(_release_abandoned, block, block._still_holds(), owner)
            finalizers.append(finalizer)
        except BaseException:  # `with lock.acquire(timeout=1)` holds the lock before the block begins
            if not finalizers:
                still_holds, owner = block._still_holds(), threading.current_thread()
                loop_thread().loop.call_soon_threadsafe(_release_abandoned, block, still_holds, owner)
            raise
        return end

    def _exit(
        self, finalizers: list[_ExitFinalizer], block: _Block, owner: threading.Thread, *error: Any
    ) -> None:
        if owner is threading.current_thread():
            self._method(block, *error)
        else:  # FastAPI, for example, runs the two ends of a generator in two threads
            contextvars.copy_context().run(self._exit_as, owner, block, *error)
        finalizers.clear()  # without this reference, nothing is called

    def _exit_as(self, owner: threading.Thread, block: _Block, *error: Any) -> None:
        set_caller(owner)  # in a context of its own: an interrupt must not leave it in that of this thread
        self._method(block, *error)


def _is_with(frame: FrameType) -> bool:
    """Whether a frame is at the beginning of a `with` block, and does not just read an attribute."""
    return not opname[frame.f_code.co_code[frame.f_lasti]].startswith(_ATTRIBUTE_OPCODES)


def _release_abandoned(block: _Block, still_holds: Callable[[], bool], owner: threading.Thread) -> None:
    if any(call.caller is owner for call in loop_thread().cancelled):  # it may give the grant back itself
        asyncio.get_running_loop().call_soon(_release_abandoned, block, still_holds, owner)
    elif still_holds() and not is_exiting():
        interrupt = asyncio.CancelledError()
        with on_behalf_of(owner):
            exit_call = block._entered().__aexit__(type(interrupt), interrupt, None)
            asyncio.ensure_future(exit_call)  # noqa: RUF006  # the client has it
