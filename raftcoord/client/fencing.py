"""Fenced locks (`fenced=True`): the holder's writes take effect only while it holds the lock.

The cluster frees a lock only when its holder releases it or its session has ended, and it rejects every
command of an ended session. So fencing a write only takes binding it to the lock's session. A semaphore lease
can also end earlier, and adds a `Sender` that checks for that.

Invariants:
  1. A fence applies to the task or thread that owns the hold, from the grant until the release, even after
     the lock is lost.
  2. It also applies to the contexts that are copied from the owner's meanwhile, such as child tasks. They
     stay fenced if the lock is lost, provided that the fence can be removed from the owner's own context.
  3. A buffered write keeps the fences of its call, and a release waits for it.
  4. No fence applies to the client's background work, to callbacks, or in a forked child.
  5. While `in_force` is empty, no call needs to look for fences.
  6. An inherited fence whose hold has ended gives way to a later, live grant of the same lock.
  7. Between the loss of a lock and its release, the first write that its fence misses logs a warning. Only
     the application knows whether that write belongs to the holder.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import weakref
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator
from contextvars import Context, ContextVar, Token, copy_context
from typing import Any, Final, TypeAlias

from raftcoord.client import green
from raftcoord.client.call_owner import Owner, current_owner
from raftcoord.client.logs import get_logger
from raftcoord.client.session.interface import SessionAccess
from raftcoord.client.session.state import ClientSession
from raftcoord.protocol.errors import LockLost, SessionLost
from raftcoord.protocol.operation import Needs, Operation

logger = get_logger(__name__)

Fences: TypeAlias = "tuple[Fence, ...]"
Send: TypeAlias = Callable[[Operation[Any]], Awaitable[tuple[int, Any]]]
Sender: TypeAlias = Callable[["Fence", Send, Operation[Any]], Awaitable[tuple[int, Any]]]

# An attribute of the task or thread. In a weak dictionary, a fence would keep its own key alive.
_OWNED: Final = "_raftcoord_fences"
_inherited: Final[ContextVar[Fences]] = ContextVar("raftcoord_inherited_fences", default=())
_override: Final[ContextVar[Fences | None]] = ContextVar("raftcoord_fence_override", default=None)
_suspended: Final[ContextVar[Fences]] = ContextVar("raftcoord_suspended_fences", default=())
_lost: Final[dict[Fence, None]] = {}  # until their release or their warning (invariant 7)
_warned_cores: Final[weakref.WeakSet[SessionAccess]] = weakref.WeakSet()

in_force: Final[set[object]] = set()


class FencedLockLost(LockLost):
    """The error of a fenced write. Unlike an outage, it recurs on every retry, so retry loops must stop."""

    @property
    def was_sent(self) -> bool:
        return self.applied != "no"

    @was_sent.setter
    def was_sent(self, was_sent: bool) -> None:  # pickles of release 0.6.0 set this attribute
        self.applied = "unknown" if was_sent else "no"


class Fence:
    """Ties writes to one hold. It is pending until `enforce`, and then in force until `lift`.

    Args:
        what: the lock's kind and name, for messages.
        only_warns: stands for a lost lock that is not fenced. The next write logs a warning, and is sent.

    Attributes:
        pending_for: the ids of the holdings and the owner that are acquiring the lock, until they are done.
        is_owned: whether the owner has yet to give up its hold.
        flushes: each waits for the writes that one buffer has accepted so far (invariant 3).
    """

    key: bytes
    token: int
    session: ClientSession
    core: SessionAccess

    def __init__(self, what: str, sender: Sender | None = None, *, only_warns: bool = False) -> None:
        self.what = what
        self.sender = sender
        self.only_warns = only_warns
        self.is_owned = True
        self.pending_for: tuple[int, int] | None = None
        self.flushes: dict[Callable[[], Awaitable[None]], None] = {}
        self._reference = weakref.ref(self, in_force.discard)
        hash(self._reference)  # the callback needs the hash, which a dead reference cannot compute
        self._context_token: Token[Fences] | None = None

    def __repr__(self) -> str:
        return f"<Fence of {self.what} in_force={self.is_in_force}>"

    @classmethod
    def pending(cls, holdings: object, owner: Owner, what: str, sender: Sender | None) -> Fence:
        """Return the fence for an acquisition in progress, and put it in this context if it is new.

        This must happen before the grant, which may arrive in a copy of the caller's context.
        """
        key, inherited = (id(holdings), id(owner)), _inherited.get()
        for fence in inherited:
            if fence.pending_for == key and fence.what is what:
                return fence
        fence = cls(what, sender)
        fence.pending_for = key
        kept = []
        for other in inherited:
            if other.pending_for or other.is_in_force:
                kept.append(other)
            else:  # its token would keep the fences of all earlier failed acquisitions alive
                other._context_token = None
        fence._context_token = _inherited.set((*kept, fence))
        return fence

    @property
    def is_in_force(self) -> bool:
        return self._reference in in_force and not self.core.is_inherited

    def enforce(
        self, owner: Owner, key: bytes, token: int, session: ClientSession, core: SessionAccess
    ) -> None:
        """Start applying to the writes of `owner`."""
        self.key, self.token, self.session, self.core = key, token, session, core
        in_force.add(self._reference)
        self.pending_for = None
        setattr(owner, _OWNED, (*getattr(owner, _OWNED, ()), self))

    def watch_for_bypass(self) -> None:
        """Record that the lock is lost (invariant 7)."""
        _lost[self] = None

    @property
    def is_held(self) -> bool:
        return self.is_owned and self.core.is_alive(self.session)

    def is_superseded(self, fences: Iterable[Fence]) -> bool:
        """Whether this hold has ended, and one of `fences` holds the same lock again."""
        lock = self.core, self.what, self.key
        return not self.is_held and any(
            (other.core, other.what, other.key) == lock and other.token > self.token and other.is_held
            for other in fences
        )

    def leave_context(self) -> None:
        """Stop passing the fence on to new child tasks. Works only in the context that acquired the lock."""
        if self._context_token is not None:
            inherited = _inherited.get()
            with contextlib.suppress(ValueError):  # `reset` is the only way to recognize a context
                _inherited.reset(self._context_token)
                _inherited.set(tuple(fence for fence in inherited if fence is not self))
                self._context_token = None

    def leave(self, owner: Owner) -> None:
        """Stop applying to `owner`, which has given up its hold."""
        setattr(owner, _OWNED, tuple(fence for fence in getattr(owner, _OWNED, ()) if fence is not self))
        self.is_owned = False
        _lost.pop(self, None)
        self.leave_context()
        if self._context_token is not None:  # it would fence the owner indefinitely (invariant 2)
            self.lift()

    def lift(self) -> None:
        """Stop applying to any new call."""
        in_force.discard(self._reference)
        self._context_token = None  # it refers to the previous fence, and so on

    def check(self) -> None:
        """Raise LockLost if the lock's session may have ended."""
        if not self.core.is_alive(self.session):
            error = self.lost_error("the write was not sent")
            error.applied = "no"
            raise error

    def lost_error(self, outcome: str) -> FencedLockLost:
        return FencedLockLost(
            f"{outcome}: the fenced {self.what} (fence {self.token}) was lost because the client's session "
            f"ended: {self.core.loss_reason(self.session)}. Release it before writing again"
        )


def is_write(operation: Operation[Any]) -> bool:
    """Whether fences apply to `operation`. Acquiring and releasing must work after a loss."""
    return operation.is_logged and not (
        operation.gives_back or operation.acquires_lock or operation.needs is Needs.READ
    )


def _owned_by_caller() -> Fences:
    owner = current_owner()
    owned: Fences = getattr(owner, _OWNED, ())
    if isinstance(owner, asyncio.Task):  # a synchronous lock belongs to the task's thread
        owned += getattr(green.current_thread(), _OWNED, ())
    return owned


def for_write() -> Fences:
    """Return the fences for a write that the caller makes now. Warn if it has lost an unfenced lock."""
    if (override := _override.get()) is not None:
        return override
    owned = _owned_by_caller()
    candidates = _inherited.get() + owned
    if not (candidates or _lost):
        return ()
    fences = [fence for fence in dict.fromkeys(candidates) if fence.is_in_force]
    if _lost:
        _warn_of_bypass(fences)
    if ignored := _suspended.get():
        fences = [fence for fence in fences if fence not in ignored]
    if len(fences) > 1:  # invariant 6
        fences = [fence for fence in fences if fence in owned or not fence.is_superseded(fences)]
    for fence in fences:
        if fence.only_warns:
            fence.lift()
            logger.warning(
                "write_under_lost_lock object=%s fence=%d text=%r",
                fence.what,
                fence.token,
                "another client may hold the lock by now; create it with fenced=True to reject such writes",
            )
    return tuple(fence for fence in fences if not fence.only_warns)


def _warn_of_bypass(fences: list[Fence]) -> None:
    """Warn about the lost locks that a write under `fences` ignores (invariant 7)."""
    if any(fence in _lost for fence in fences):  # the writer is a holder that its own fence has reached
        return
    for fence in _lost.copy():
        if fence.is_superseded(fences):
            continue
        is_first = _lost.pop(fence, False) is None  # another thread may be here too
        if is_first and fence.is_owned and fence.is_in_force and not fence.core.is_closing:
            logger.warning(
                "write_not_fenced object=%s text=%r",
                fence.what,
                "the lock is lost, but a task or thread that did not acquire it can still write. If that "
                "write needs the lock, acquire the lock there, or use a transaction with tx.hold(lock)",
            )


def for_buffered_write(core: object, flush: Callable[[], Awaitable[None]]) -> Fences:
    """Like `for_write`, for a write that `core` sends later, inside `fenced_by` (invariant 3)."""
    fences = for_write()
    for fence in fences:
        if fence.core is core:
            fence.flushes[flush] = None
    return fences


@contextlib.contextmanager
def fenced_by(fences: Fences) -> Iterator[None]:
    """Apply exactly `fences` to the writes in this block, even if they have been lifted."""
    previous, marker = _override.get(), object()
    _override.set(fences)
    if fences:
        in_force.add(marker)
    try:
        yield
    finally:
        in_force.discard(marker)
        _override.set(previous)  # `reset` fails if the garbage collector closes the coroutine


@contextlib.contextmanager
def suspended() -> Iterator[None]:
    """Exempt an integration's bookkeeping from the caller's fences.

    Unlike `fenced_by`, this still fences a hook of the application that acquires a lock inside the block.
    """
    token = _suspended.set(_inherited.get() + _owned_by_caller())
    try:
        yield
    finally:
        _suspended.reset(token)


def rebind(session: ClientSession, tokens: Container[int], ended: ClientSession) -> None:
    """Bind the fences of grants that were released behind their owners' backs to an ended session."""
    for reference in in_force.copy():
        fence = reference() if isinstance(reference, weakref.ref) else None
        if fence is not None and fence.session is session and fence.token in tokens:
            fence.session = ended


def leave_all(core: object) -> None:
    """Stop fencing the caller with the locks of `core`. Closing the client is a deliberate release."""
    owner = current_owner()
    for fence in getattr(owner, _OWNED, ()):
        if fence.core is core:
            fence.leave(owner)


def background_context() -> Context:
    """Return a copy of this context in which no write is fenced (invariant 4)."""
    context = copy_context()
    context.run(_override.set, ())
    return context


def callback_context() -> Context:
    """Return a copy of this context that inherits no fence, for user code (invariant 4)."""
    context = copy_context()
    context.run(_override.set, None)
    context.run(_inherited.set, ())
    return context


async def request(
    fences: Fences,
    open_core: Callable[[], Awaitable[SessionAccess]],
    operation: Operation[Any],
    timeout_s: float | None,
    session: ClientSession | None,
) -> tuple[int, Any]:
    """Like `Dispatcher.request`, but raise LockLost unless the locks of all `fences` are held."""
    for fence in fences:
        fence.check()
    core = await open_core()
    own = [fence for fence in fences if fence.core is core]
    if len(own) < len(fences) and core not in _warned_cores:
        _warned_cores.add(core)
        logger.warning(
            "write_not_fenced object=%s text=%r",
            next(fence.what for fence in fences if fence.core is not core),
            "the write uses a different client than the lock, so it can take effect after the lock is lost; "
            "create both objects with the same client",
        )
    if own and session is None:
        session = own[0].session  # a core has only one live session
    send: Send = functools.partial(core.request, timeout_s=timeout_s, session=session)
    for fence in own:
        if fence.sender is not None:
            send = functools.partial(fence.sender, fence, send)
    try:
        return await send(operation)
    except SessionLost:
        if not own or own[0].session is not session:
            raise
        raise own[0].lost_error("the write took effect under the lock, or not at all") from None
