"""Sequential models of variables, locks, events and latches for the `linearizability` checker.

The models follow the objects' documented behaviour. They must not use the state machine's code, or they would
share its bugs.

Inputs are dataclasses named after the calls. Values must be equal to themselves and, except in a `Register`,
hashable; as usual in Python, 1, 1.0 and True are equal. Leave a call out of the history if its error
guarantees that it had no effect.

Invariants:
  1. A model never rejects a valid response. It over-approximates what it does not know: a revision or fencing
     token that no client has read is only known to exceed the previous one.
  2. An operation with an unknown outcome may have the effect of any possible response.
  3. Models minimize the number of states. An unknown outcome advances no counter that only a response would
     reveal, so that equivalent orders lead to the same state.
"""

from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeAlias

from raftcoord.objects.variable.handle import UNSET
from raftcoord.testing.linearizability import UNKNOWN
from raftcoord.testing.linearizability.register import CompareAndSet as CompareAndSet
from raftcoord.testing.linearizability.register import Read as Read
from raftcoord.testing.linearizability.register import Register as Register
from raftcoord.testing.linearizability.register import Write as Write
from raftcoord.testing.linearizability.register import _Value as _Value  # named in pickles of 0.8.0

Client: TypeAlias = int | str
_Steps: TypeAlias = Mapping[type, Callable[[Any, Any, Any], Iterable[Hashable]]]

# Variables.


@dataclass(frozen=True, slots=True)
class Set:
    """`set(value)`; any output other than UNKNOWN means success."""

    value: Any


@dataclass(frozen=True, slots=True)
class Get:
    """`get()` -> value; waits while the variable is unset."""


@dataclass(frozen=True, slots=True)
class GetVersioned:
    """`get_versioned()` -> (value, revision)."""


@dataclass(frozen=True, slots=True)
class GetNow:
    """`get(timeout=0)` -> value or UNSET."""


@dataclass(frozen=True, slots=True)
class CompareRevisionAndSet:
    """`compare_and_set(value=value, revision=revision)` -> bool; revision 0 means unset."""

    revision: int
    value: Any


@dataclass(frozen=True, slots=True)
class Add:
    """`add(n)` -> total."""

    n: float


@dataclass(frozen=True, slots=True)
class Delete:
    """`delete()` -> whether there was a value."""


@dataclass(frozen=True, slots=True)
class Take:
    """`update(function)` with a function that returns UNSET -> the deleted value, or UNSET."""


class RegisterState(NamedTuple):
    """The state of a variable. `revision` belongs to the last write, and is a lower bound unless `exact`."""

    value: Any
    revision: int
    exact: bool


class RegisterModel:
    """The model of a `Variable`. Revisions increase with each write, even across deletes, and have gaps."""

    def initial(self) -> RegisterState:
        return RegisterState(UNSET, 0, True)

    def step(self, state: RegisterState, operation_input: Any, output: Any) -> Iterable[Hashable]:
        return _REGISTER_STEPS[type(operation_input)](state, operation_input, output)


def _next_lower_bound(number: int, exact: bool, output: Any) -> int:
    """Return the lower bound of the next revision or fencing token after `number`.

    An unknown outcome does not raise an inexact bound. Otherwise every overwritten write with an unknown
    outcome would double the number of states.
    """
    return number if output is UNKNOWN and not exact else number + 1


def _assigned(state: RegisterState, value: Any, output: Any) -> tuple[RegisterState]:
    return (RegisterState(value, _next_lower_bound(state.revision, state.exact, output), False),)


def _set(state: RegisterState, call: Set, output: Any) -> Iterable[RegisterState]:
    return _assigned(state, call.value, output)


def _get(state: RegisterState, call: Get, output: Any) -> Iterable[RegisterState]:
    return (state,) if output is UNKNOWN or output == state.value is not UNSET else ()


def _get_now(state: RegisterState, call: GetNow, output: Any) -> Iterable[RegisterState]:
    return (state,) if output is UNKNOWN or output == state.value else ()


def _has_revision(state: RegisterState, revision: int) -> bool:
    """Whether `revision` may be the variable's current revision."""
    if revision == 0 or state.value is UNSET:
        return revision == 0 and state.value is UNSET
    return revision == state.revision if state.exact else revision >= state.revision


def _get_versioned(state: RegisterState, call: GetVersioned, output: Any) -> Iterable[RegisterState]:
    if output is UNKNOWN:
        return (state,)
    value, revision = output
    if value != state.value or not revision or not _has_revision(state, revision):
        return ()
    return (RegisterState(state.value, revision, True),)


def _compare_and_set(state: RegisterState, call: CompareAndSet, output: Any) -> Iterable[RegisterState]:
    holds = state.value == call.expected
    if output is UNKNOWN or output is holds:
        return _assigned(state, call.value, output) if holds else (state,)
    return ()


def _compare_revision_and_set(
    state: RegisterState, call: CompareRevisionAndSet, output: Any
) -> Iterable[RegisterState]:
    may_hold = _has_revision(state, call.revision)
    if output is False:
        surely_holds = may_hold and (state.exact or not call.revision)
        return () if surely_holds else (state,)
    if not may_hold:
        return (state,) if output is UNKNOWN else ()
    # Success pins down the previous revision. For an unknown outcome, success is the only case with an
    # effect.
    seen = state if not call.revision else RegisterState(state.value, call.revision, True)
    return _assigned(seen, call.value, output)


def _add(state: RegisterState, call: Add, output: Any) -> Iterable[RegisterState]:
    value = 0 if state.value is UNSET else state.value
    if type(value) not in (int, float):
        return (state,) if output is UNKNOWN else ()
    total = value + call.n
    return _assigned(state, total, output) if output is UNKNOWN or output == total else ()


def _delete(state: RegisterState, call: Delete, output: Any) -> Iterable[RegisterState]:
    existed = state.value is not UNSET
    return (state._replace(value=UNSET),) if output is UNKNOWN or output is existed else ()


def _take(state: RegisterState, call: Take, output: Any) -> Iterable[RegisterState]:
    return (state._replace(value=UNSET),) if output is UNKNOWN or output == state.value else ()


_REGISTER_STEPS: Final[_Steps] = {
    Set: _set,
    Get: _get,
    GetNow: _get_now,
    GetVersioned: _get_versioned,
    CompareAndSet: _compare_and_set,
    CompareRevisionAndSet: _compare_revision_and_set,
    Add: _add,
    Delete: _delete,
    Take: _take,
}


# Locks.


@dataclass(frozen=True, slots=True)
class Acquire:
    """`acquire()` -> fencing token; waits while the lock is held, even by the same client."""

    client: Client


@dataclass(frozen=True, slots=True)
class TryAcquire:
    """`acquire(blocking=False)` -> fencing token, or None if the lock is held."""

    client: Client


@dataclass(frozen=True, slots=True)
class Release:
    """`release()` of the grant with this fencing token; any output other than UNKNOWN means success."""

    fence: int


@dataclass(frozen=True, slots=True)
class SessionEnd:
    """A client's session ends, which releases its lock.

    Usually recorded with an unknown outcome, and called when the session was last known to be alive. It also
    models an abandoned `acquire`, which the client releases automatically if it was granted.
    """

    client: Client


class LockState(NamedTuple):
    """The state of a lock. `fence` is the last grant's fencing token, and a lower bound unless `exact`."""

    holder: Client | None
    fence: int
    exact: bool


class LockModel:
    """The model of a `Lock`. Each grant has a larger fencing token than all earlier grants."""

    def initial(self) -> LockState:
        return LockState(None, 0, True)

    def step(self, state: LockState, operation_input: Any, output: Any) -> Iterable[Hashable]:
        return _LOCK_STEPS[type(operation_input)](state, operation_input, output)


def _acquire(state: LockState, call: Acquire | TryAcquire, output: Any) -> Iterable[LockState]:
    if state.holder is not None:
        return ()
    if output is UNKNOWN:
        return (LockState(call.client, _next_lower_bound(state.fence, state.exact, output), False),)
    return (LockState(call.client, output, True),) if output > state.fence else ()


def _try_acquire(state: LockState, call: TryAcquire, output: Any) -> Iterable[LockState]:
    if output is None:
        return () if state.holder is None else (state,)
    return _acquire(state, call, output)


def _release(state: LockState, call: Release, output: Any) -> Iterable[LockState]:
    may_be = call.fence == state.fence if state.exact else call.fence >= state.fence
    if state.holder is None or not may_be:
        return (state,) if output is UNKNOWN else ()
    return (LockState(None, call.fence, True),)


def _session_end(state: LockState, call: SessionEnd, output: Any) -> Iterable[LockState]:
    return (state if state.holder != call.client else state._replace(holder=None),)


_LOCK_STEPS: Final[_Steps] = {
    Acquire: _acquire,
    TryAcquire: _try_acquire,
    Release: _release,
    SessionEnd: _session_end,
}


# Events.


@dataclass(frozen=True, slots=True)
class SetEvent:
    """`set()` -> whether it was clear."""


@dataclass(frozen=True, slots=True)
class ClearEvent:
    """`clear()` -> whether it was set."""


@dataclass(frozen=True, slots=True)
class IsSet:
    """`is_set()` -> bool. Also models a successful `wait()`, with the output True."""


class EventModel:
    """The model of an `Event`. The state is whether the event is set."""

    def initial(self) -> bool:
        return False

    def step(self, state: bool, operation_input: Any, output: Any) -> Iterable[Hashable]:
        if isinstance(operation_input, IsSet):
            return (state,) if output in (UNKNOWN, state) else ()
        becomes = isinstance(operation_input, SetEvent)
        return (becomes,) if output in (UNKNOWN, state != becomes) else ()


# Latches.


@dataclass(frozen=True, slots=True)
class CountDown:
    """`count_down(n)` -> the remaining count."""

    n: int


@dataclass(frozen=True, slots=True)
class Count:
    """`count()` -> the remaining count. Also models a successful `wait()`, with the output 0."""


class LatchModel:
    """The model of a `Latch` that is never deleted. The state is the remaining count."""

    def __init__(self, initial_count: int) -> None:
        self._initial_count = initial_count

    def initial(self) -> int:
        return self._initial_count

    def step(self, state: int, operation_input: Any, output: Any) -> Iterable[Hashable]:
        left = max(0, state - operation_input.n) if isinstance(operation_input, CountDown) else state
        return (left,) if output in (UNKNOWN, left) else ()
