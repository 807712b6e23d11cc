"""Grants whose caller is elsewhere, and must accept them there.

A caller on another event loop may be cancelled after the answer came, and before it reached that loop. So a
grant counts as accepted only once `accept` has returned. If the other loop is blocked, the session may be
lost meanwhile, and the grant with it. So `accept` also gets a function that tells, from any thread, whether
the grant is still there.

A thread that waits for a call can be interrupted at any moment. It decides when it has the result of the
whole call: until then, a `Receipt` lists what the call has brought it.

Invariants:
  1. If `accept` raises or is cancelled, the grant is undone, as if the call had been cancelled.
  2. What is on a receipt is undone, the last thing first, unless the thread accepts the result.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from typing import Any, Final, TypeAlias

from msgspec import Struct

GrantCheck: TypeAlias = Callable[[], bool]
Accept: TypeAlias = Callable[[Any, GrantCheck], Awaitable[None]]

_accept: Final[ContextVar[Accept | None]] = ContextVar("accept", default=None)


def current_acceptor() -> Accept | None:
    """Return the function that must accept the grants of this task, or None if the task itself does."""
    return _accept.get()


class Receipt(Struct, eq=False):
    """What a call has brought the thread that waits for it.

    Attributes:
        is_accepted: whether the thread has the result; None until it has decided. The thread only sets this,
            because Python interrupts no assignment. The event loop of the call does the rest in `settle`.
        lends: whether there are items that return to their queue unless they are confirmed.
    """

    is_accepted: bool | None = None
    lends: bool = False
    _actions: list[tuple[Callable[[], object], Callable[[], object] | None]] = []  # of each

    def add(self, undo: Callable[[], object], confirm: Callable[[], object] | None = None) -> None:
        """Call one of these functions once the thread has decided."""
        self._actions.append((undo, confirm))

    def settle(self) -> bool:
        """Confirm or undo what the call has brought; return False if the thread has not decided yet."""
        if self._actions and self.is_accepted is not None:
            actions, self._actions = self._actions, []
            for undo, confirm in actions if self.is_accepted else reversed(actions):
                if not self.is_accepted:
                    undo()
                elif confirm is not None:
                    confirm()
        return not self._actions


_receipt: Final[ContextVar[Receipt | None]] = ContextVar("receipt", default=None)
receipt: Final = _receipt.get  # of the call that this task carries out; None if no thread waits for it
set_receipt: Final = _receipt.set


def undo_unless_accepted(undo: Callable[[], object]) -> None:
    """If a thread waits for this call, and is interrupted before it has the result, call a function."""
    if (call_receipt := receipt()) is not None:
        call_receipt.add(undo)


@contextlib.contextmanager
def accepted_by(accept: Accept) -> Iterator[None]:
    """Await `accept(payload, is_there)` for each grant in this block, before it counts as accepted."""
    token = _accept.set(accept)
    try:
        yield
    finally:
        _accept.reset(token)
