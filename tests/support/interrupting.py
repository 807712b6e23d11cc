"""Interrupts a thread at each place at which Python can, one after the other.

An exception of a signal handler, or of another thread, arrives where a function begins, and after a call into
C. A trace function sees these places, and raises there.
"""

from __future__ import annotations

import dis
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any


class Interrupt(BaseException):
    """What a time limit raises."""


class _Interrupter:
    """Raises at the place with this number, counted from the call of a function with this name on."""

    def __init__(self, place: int, begin: str) -> None:
        self.left = place
        self._begin = begin
        self.where = ""
        self._last: tuple[FrameType, str] | None = None  # the last instruction, if nothing came since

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
            self._last = None  # a frame keeps alive what was made in it
            self.where = f"{frame.f_code.co_filename}:{frame.f_lineno} {name} {what}"
            raise Interrupt(self.where)
        self.left -= 1


def interrupted_at(place: int, function: Callable[[], object], begin: str) -> str | None:
    """Call a function in a thread of its own, and interrupt it at a place; return which one that is.

    Returns "" if Python ignored the exception there, and None if the function ended before.
    """
    interrupter = _Interrupter(place, begin)
    was_told = threading.Event()

    def run() -> None:
        sys.settrace(interrupter)
        try:
            function()
        except Interrupt:
            was_told.set()
        finally:
            sys.settrace(None)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    return interrupter.where if was_told.is_set() else "" if interrupter.where else None


def everywhere(function: Callable[[], object], begin: str = "") -> Iterator[str]:
    """Call a function again and again, interrupted one place later each time; see `interrupted_at`.

    Args:
        begin: interrupt it only after a function was called whose name ends with this.
    """
    place = 0
    while (where := interrupted_at(place, function, begin)) is not None:
        yield where
        place += 1
