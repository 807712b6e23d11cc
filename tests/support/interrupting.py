"""Interrupts a thread at every point where Python can deliver an asynchronous exception, one per run.

An exception from a signal handler or another thread is delivered on function entry and after a call into C. A
trace function detects these points and raises there.
"""

import dis
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import Any


class Interrupt(BaseException):
    """The injected exception, like one raised by a task time limit."""


class _Interrupter:
    """Raises at the given interruption point, counting from the first call of the named function."""

    def __init__(self, place: int, begin: str) -> None:
        self.left = place
        self._begin = begin
        self.where = ""
        self._last: tuple[FrameType, str] | None = None  # the last instruction, if no event followed

    def __call__(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "call":
            frame.f_trace_opcodes = True
            self._pass(frame, "begins")
        elif event == "opcode":
            last, name = self._last, dis.opname[frame.f_code.co_code[frame.f_lasti]]
            if last is not None and last[0] is frame and last[1].startswith("CALL"):
                self._pass(frame, "has called C")
            self._last = frame, name
            return self
        self._last = None
        return self

    def _pass(self, frame: FrameType, what: str) -> None:
        name: str = frame.f_code.co_qualname
        if not name.endswith(self._begin):
            return
        self._begin = ""
        if self.left == 0:
            self._last = None  # a frame keeps its locals alive
            self.where = f"{frame.f_code.co_filename}:{frame.f_lineno} {name} {what}"
            raise Interrupt(self.where)
        self.left -= 1


def interrupted_in_this_thread(place: int, function: Callable[[], object], begin: str) -> str | None:
    """Call `function`, interrupt it at point number `place`, and describe that point.

    Returns "" if Python ignored the exception there, and None if the function returned first.
    """
    interrupter, previous = _Interrupter(place, begin), sys.gettrace()
    sys.settrace(interrupter)
    try:
        function()
    except Interrupt:
        return interrupter.where
    finally:
        sys.settrace(previous)
    return "" if interrupter.where else None


def interrupted_at(place: int, function: Callable[[], object], begin: str) -> str | None:
    """Like `interrupted_in_this_thread`, but in a new thread."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(interrupted_in_this_thread, place, function, begin).result()


def everywhere(function: Callable[[], object], begin: str = "") -> Iterator[str]:
    """Call `function` repeatedly, interrupting it one point later each time. See `interrupted_at`.

    Args:
        begin: start counting at the first call of a function whose name ends with this string.
    """
    place = 0
    while (where := interrupted_at(place, function, begin)) is not None:
        yield where
        place += 1
