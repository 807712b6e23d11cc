"""What one handle holds in the store: locks, leases and claims, each under its fence.

Invariants:
  1. A hold counts as lost once its session's time to live has run out on the client's clock.
  2. `on_lost` reports a loss once for each session, and the next use of the hold raises `LockLost`. Whoever
     closes the client loses nothing; other tasks and threads that hold something then do.
  3. A release ends a hold of its own task or thread. If there is none, `newest` says which other hold it may
     end; never one of another task or thread that still runs.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from msgspec import Struct

from raftcoord.client.callbacks import wrap_callback
from raftcoord.client.client import Client
from raftcoord.client.core import Core
from raftcoord.client.logs import get_logger
from raftcoord.client.ownership import Owner, current_owner, is_running, parent_owner
from raftcoord.client.session.state import ClientSession
from raftcoord.protocol.errors import LockLost, NotHolder

logger = get_logger(__name__)


class Hold(Struct, frozen=True, eq=False):
    """One grant: valid while its session lives, and only in the process that got it.

    `detail` is for the kind of object.
    """

    fence: int
    session: ClientSession
    core: Core
    owner: Owner
    detail: Any = None

    def is_alive(self) -> bool:
        return self.core.is_alive(self.session)


def new_hold(client: Client, fence: int, detail: Any = None) -> Hold:
    """Return the hold for a grant that was just made to the caller."""
    core = client.core
    return Hold(fence, core.session, core, current_owner(), detail)


class Holdings:
    """The holds of one handle, in the order in which they were granted.

    Args:
        what: kind and name of the object, for messages.
        on_lost: called when a hold is lost while it is held.
    """

    def __init__(self, what: str, on_lost: Callable[[], object] | None) -> None:
        self._what = what
        self._on_lost = None if on_lost is None else wrap_callback(on_lost, "on_lost")
        self._holds: dict[Hold, None] = {}
        self._by_owner: dict[Owner, list[Hold]] = {}  # a handle may have thousands of holds
        self._reported_session: ClientSession | None = None

    def __repr__(self) -> str:
        return f"<Holdings of {self._what}: {[hold.fence for hold in self._holds]}>"

    def __iter__(self) -> Iterator[Hold]:
        return iter(tuple(self._holds))

    def add(self, hold: Hold) -> Hold:
        """Remember a grant, and report its loss."""
        # A lost hold is kept only so that its owner's next call raises `LockLost`. The oldest come first.
        if next(iter(self._holds), hold).session is not hold.session:
            self._drop(other for other in self if not (other.is_alive() or is_running(other.owner)))
        self._holds[hold] = None
        self._by_owner.setdefault(hold.owner, []).append(hold)
        hold.core.call_when_lost(hold, lambda: self._on_hold_lost(hold), hold.owner)
        return hold

    def forget_lost_before(self, hold: Hold) -> None:
        """Forget what the owner of a hold has lost before."""
        owned = self._by_owner[hold.owner]
        if len(owned) > 1:
            self._drop([other for other in owned if other is not hold and not other.is_alive()])

    def _drop(self, holds: Iterable[Hold]) -> None:
        for hold in holds:
            del self._holds[hold]
            owned = self._by_owner[hold.owner]
            owned.remove(hold)
            if not owned:
                del self._by_owner[hold.owner]

    def forget(self, hold: Hold) -> None:
        """Forget a hold whose owner never learned of it."""
        if hold in self._holds:
            self._drop([hold])
            hold.core.forget(hold)

    def forget_all(self) -> None:
        """Forget all holds: they are void."""
        holds, self._holds, self._by_owner = self._holds, {}, {}
        for hold in holds:
            hold.core.forget(hold)

    def newest_of(self, owner: Owner) -> Hold | None:
        """Return the newest hold of an owner, lost or not."""
        return next(reversed(self._by_owner.get(owner, [])), None)

    def count_of(self, owner: Owner) -> int:
        """Return how many holds an owner has, lost or not."""
        return len(self._by_owner.get(owner, ()))

    def newest(self) -> Hold | None:
        """Return the hold that a use of the handle is about, lost or not.

        That is the newest hold of the calling task or thread. If it has none, there are two kinds of
        candidates: the newest hold of the task that started it (a clean-up may run in a task of its own), and
        the holds of tasks and threads that have ended. If there are several candidates, the answer is None.
        """
        owned = self.newest_of(current_owner())
        if owned is not None:
            return owned
        parent = parent_owner()
        parent_hold = None if parent is None else self.newest_of(parent)
        candidates = [hold for hold in self if hold.owner is not parent and not is_running(hold.owner)]
        if parent_hold is not None:
            candidates.append(parent_hold)
        return candidates[0] if len(candidates) == 1 else None

    def current(self, hold: Hold | None = None) -> Hold:
        """Return a hold, by default the one that a use of the handle is about, if it is held.

        Raises:
            NotHolder: it is not held, or there is none.
            LockLost: it was lost.
        """
        hold = self._find(hold)
        if not hold.is_alive():
            raise self.lost_error(hold)
        return hold

    def remove(self, hold: Hold | None = None) -> Hold:
        """Remove a hold, by default the one that a use of the handle is about, in order to release it.

        Raises: as `current`; a lost hold is removed as well.
        """
        hold = self._find(hold)
        self.forget(hold)
        if not hold.is_alive():
            raise self.lost_error(hold)
        return hold

    def _find(self, hold: Hold | None) -> Hold:
        if hold is None:
            hold = self.newest()
        if hold is None or hold not in self._holds:
            owner = "this task or thread through this handle" if self._holds else "this handle"
            raise NotHolder(f"{self._what} is not held by {owner}")
        return hold

    def lost_error(self, hold: Hold) -> LockLost:
        reason = hold.core.loss_reason(hold.session)
        return LockLost(
            f"{self._what} (fence {hold.fence}) is lost, because the client's session ended: {reason}"
        )

    def _on_hold_lost(self, hold: Hold) -> None:
        if hold not in self._holds or self._reported_session is hold.session:
            return
        if hold.core.is_closing and hold.owner is current_owner():
            return  # it closes the client itself, and so releases what it holds
        self._reported_session = hold.session
        level = logging.INFO if hold.core.is_closing else logging.WARNING  # a close releases all holds
        logger.log(level, "lease_lost object=%s fence=%d", self._what, hold.fence)
        if self._on_lost is not None:
            try:
                self._on_lost()
            except Exception:  # one failing callback must not stop the others
                logger.exception("on_lost_failed object=%s", self._what)
