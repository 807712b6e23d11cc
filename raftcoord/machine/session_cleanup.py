"""The end of sessions: first their waits end, and then what they hold is released.

To do much at once would hold up all other sessions. So it is done in parts, one with each batch.

Invariants:
  1. An ended session can do nothing any more. While it has waits, it stays in the table, and is `ending`: as
     long as they stand in line, they are served like others, and it holds what they get. Only holds can be
     left of a session that is not in the table.
  2. What comes next follows from the state: the oldest waits of the oldest sessions, and the newest holds. So
     items return to the head of a queue in their order, and a snapshot need not say how far this has come.
  3. A batch does a part of what is left, and as much again for sessions that it ends itself. Before version 2
     of the cluster, all is done at once.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftcoord.machine.context import Context
from raftcoord.machine.session import Hold, Session
from raftcoord.machine.wait_queue import Kind
from raftcoord.protocol.versions import BATCHED_CLEANUP_SINCE

RELEASED_PER_BATCH_MAX: Final = 1000  # objects, and as many waits; more would hold up calls and heartbeats
_UNLIMITED: Final = 2**62


class SessionCleanup:
    """Ends sessions.

    Args:
        kinds: of objects, in the order in which they release.
    """

    __slots__ = ("_context", "_ending", "_fences", "_hold_budget", "_kinds", "_wait_budget")

    def __init__(self, context: Context, kinds: Sequence[Kind]) -> None:
        self._context, self._kinds = context, kinds
        self._fences: list[int] = []  # of `Context.orphaned_holds`, and of what others took away since
        # By session: which of its waits are left, the oldest last, and of some that were served since.
        self._ending: dict[int, list[int]] = {}
        self._hold_budget = self._wait_budget = 0

    def __repr__(self) -> str:
        return f"<SessionCleanup ending={len(self._ending)} unreleased={len(self._context.orphaned_holds)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing is left of ended sessions."""
        return not (self._ending or self._context.orphaned_holds)

    def begin_batch(self) -> None:
        """End a part of the waits of ended sessions, and release a part of what they still hold."""
        budget = RELEASED_PER_BATCH_MAX if self._context.version >= BATCHED_CLEANUP_SINCE else _UNLIMITED
        self._hold_budget = self._wait_budget = budget
        if self._context.orphaned_holds:
            batch, _ = _take_newest(self._context.orphaned_holds, self._fences, self._hold_budget)
            self._serve(self._release((), batch))
        if self._ending:
            self._cancel_waits(
                [self._context.sessions[session_id] for session_id in sorted(self._ending)[:budget]]
            )
            self._hold_budget = self._wait_budget = budget

    def end(self, sessions: Sequence[Session]) -> None:
        """Let sessions do nothing any more, and forget them with all that they have, or begin to do so."""
        for session in sessions:
            self._context.touch(session)  # before the first change
            session.is_ending = True
            self._ending[session.id] = sorted(session.waits, reverse=True)
            self._context.applied.ended.append(session.id)
        self._cancel_waits(sessions)

    def _cancel_waits(self, sessions: Sequence[Session]) -> None:
        to_serve: list[tuple[Kind, bytes]] = []
        for session in sessions:
            self._context.touch(session)
            remaining = self._ending[session.id]
            while remaining and self._wait_budget:
                waiter = session.waits.get(remaining.pop())
                if waiter is not None:
                    waiter.kind.remove_waiter(waiter)
                    self._context.remove_session_wait(session, waiter)
                    to_serve.append((waiter.kind, waiter.name))
                    self._wait_budget -= 1
        self._remove_sessions([session for session in sessions if not session.waits], to_serve)

    def _remove_sessions(self, sessions: Sequence[Session], to_serve: list[tuple[Kind, bytes]]) -> None:
        """Forget sessions without waits, and release what they hold, or a part of it; then serve others."""
        context = self._context
        holds: dict[int, Hold] = {}
        for session in sessions:
            holds.update(session.holds)
            del context.sessions[session.id], self._ending[session.id]
            context.grow_session(session, -session.size_bytes)
        fences = list(holds)
        batch, self._hold_budget = _take_newest(holds, fences, self._hold_budget)
        if holds:
            context.orphaned_holds.update(holds)
            self._fences += fences
        self._serve(to_serve + self._release(sessions, batch))

    def end_all(self) -> None:
        """Forget all sessions, and release everything, however long that takes."""
        self._hold_budget = self._wait_budget = _UNLIMITED
        batch, _ = _take_newest(self._context.orphaned_holds, self._fences, _UNLIMITED)
        self._serve(self._release((), batch))
        self.end(list(self._context.sessions.values()))

    def on_restored(self) -> None:
        """The state was restored from a snapshot: the objects have said what is not released yet.

        Raises:
            ValueError: before version 2 no ended session holds anything.
        """
        if self._context.orphaned_holds and self._context.version < BATCHED_CLEANUP_SINCE:
            raise ValueError("an object is held by a session that is not there")
        self._fences = list(self._context.orphaned_holds)
        ending = (session for session in self._context.sessions.values() if session.is_ending)
        self._ending = {session.id: sorted(session.waits, reverse=True) for session in ending}

    def _release(self, sessions: Sequence[Session], holds: dict[int, Hold]) -> list[tuple[Kind, bytes]]:
        """Release these holds, and the loans of these sessions; return what is to be served then."""
        holds_by_kind: dict[Kind, list[tuple[int, bytes]]] = {kind: [] for kind in self._kinds}
        for fence, (kind, name) in holds.items():
            holds_by_kind[kind].append((fence, name))
        return [
            (kind, name)
            for kind, kind_holds in holds_by_kind.items()
            for name in kind.release(sessions, kind_holds)
        ]

    @staticmethod
    def _serve(objects: list[tuple[Kind, bytes]]) -> None:
        for kind, name in dict.fromkeys(objects):
            kind.serve(name)


def _take_newest(holds: dict[int, Hold], fences: list[int], budget: int) -> tuple[dict[int, Hold], int]:
    """Remove the newest holds, and their fences, until there is no room for more objects.

    Returns them in the order of their fences, and the room that is left.
    """
    fences.sort()  # quick, as most are in order: so once for each batch, and not when a session ends
    taken = []
    while holds and budget > 0:
        fence = fences.pop()
        hold = holds.pop(fence, None)
        if hold is not None:
            taken.append((fence, hold))
            budget -= hold[0].count_held_objects(fence)
    return dict(reversed(taken)), budget
