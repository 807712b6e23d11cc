"""A variable shared by all clients, for asyncio."""

from __future__ import annotations

import copy
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from enum import Enum
from typing import Any, ClassVar, Final, Generic, NamedTuple, cast, overload

from raftcoord.client.callbacks import check_function
from raftcoord.client.handle import TimeoutMessages
from raftcoord.client.timeouts import Timeout, parse_duration_ms, parse_timeout
from raftcoord.client.typed_handle import TypedHandle
from raftcoord.client.typed_values import D, T
from raftcoord.objects.variable.operations import (
    Add,
    CompareAndSet,
    Condition,
    Delete,
    Get,
    Set,
    Touch,
    Ttl,
    Watch,
)
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import SEQUENCE_MAX, Operation
from raftcoord.protocol.public import public
from raftcoord.protocol.values import pack_value


@public("raftcoord")
class Unset(Enum):
    """Stands for "has no value": in `compare_and_set`, and for a deleted variable in `watch`."""

    UNSET = "unset"

    def __repr__(self) -> str:
        return "UNSET"


class _NotGiven(Enum):
    NOT_GIVEN = "not given"

    def __repr__(self) -> str:
        return "NOT_GIVEN"


UNSET: Final = Unset.UNSET
NOT_GIVEN: Final[Any] = _NotGiven.NOT_GIVEN
_STAYED_UNSET: Final = frozenset({Code.UNSET, Code.CANCELLED})


@public("raftcoord")
class Versioned(NamedTuple, Generic[T]):
    """A value and its revision. Revisions are unique in the store and only grow; 0 means unset."""

    value: T
    revision: int


def checked_revision(revision: int) -> int:
    """Return a revision that can be sent. Raises ValueError."""
    if type(revision) is not int or not 0 <= revision <= SEQUENCE_MAX:
        raise ValueError(f"a revision must be an int from 0 to 2**62, not {revision!r}")
    return revision


def pack_condition(
    expected: Any, revision: int | None, pack: Callable[[Any], bytes] = pack_value
) -> Condition:
    """Return the condition of a compare_and_set as it is sent. Raises TypeError or ValueError."""
    if (expected is NOT_GIVEN) == (revision is None):
        raise TypeError("compare_and_set needs either an expected value or revision=")
    if revision is not None:
        return checked_revision(revision) or None
    return None if expected is UNSET else pack(expected)


@public("raftcoord.aio")
class Variable(TypedHandle[T]):
    """A value that all clients share. Reads are linearizable: they see every write acknowledged before.

    Args:
        name: a str, int, bytes or tuple of these; None makes a random one.
        client: the client to use; None takes the current one.
        type: the type of the value, such as `int`, a dataclass, an enum or `list[Job]`. Values of other types
            are refused.

    Without a `type`, values are None, bool, int (64 bits), float, Decimal, str, bytes, UUID, datetime, date,
    time and timedelta. Lists, tuples, sets, frozensets and dicts of these are values, too. Packed, a value
    has at most 1 MiB. Each comes back equal and of the same type; one of a subclass, such as a `StrEnum`, as
    what it is a kind of.
    """

    KIND: ClassVar[str] = "variable"
    TIMEOUT_MESSAGES: ClassVar[TimeoutMessages] = {Get: "was not set", Watch: "did not change"}

    async def set(
        self, value: T, timeout: Timeout = None, *, ttl: Timeout = None, ephemeral: bool = False
    ) -> None:
        """Set the value. The next change, by any client, ends the effect of `ttl` and `ephemeral`.

        Only `add` is no such change for `ttl`: the variable keeps the time that it has left.

        Args:
            timeout: how long the call may take; None takes the client's own timeout.
            ttl: unset the variable after this time; None for never.
            ephemeral: unset the variable when the client's session ends.

        Raises:
            TypeError: a value of this type cannot be stored.
            ValueTooLarge: it is over 1 MiB.
            CallTimeout: the call timed out, and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        operation = set_operation(self, value, ttl, ephemeral)
        timeout_s = None if timeout is None else self._seconds(timeout) or None
        code, payload = await self._client.request(operation, timeout_s)  # `_call` would add a coroutine
        if code:
            self._raise_for_code(code, payload)

    @overload
    async def get(self, timeout: Timeout = None) -> T: ...
    @overload
    async def get(self, timeout: Timeout = None, *, default: D) -> T | D: ...
    async def get(self, timeout: Timeout = None, *, default: Any = NOT_GIVEN) -> Any:
        """Return the value; wait until there is one.

        Args:
            timeout: None waits for ever, 0 does not wait.
            default: returned if the variable is unset. The call then waits only if it has a timeout.

        Raises:
            CallTimeout: the variable stayed unset, and there is no default (a TimeoutError).
            WrongType: the value does not have the `type` of this object.
        """
        if default is NOT_GIVEN:
            blob, _ = await self._call(Get(self._key), timeout)
            return self._unpack(blob)
        timeout_s = parse_timeout(timeout) or None
        operation = Get(self._key, wait=timeout_s is not None)
        code, payload = await self._client.request(operation, timeout_s)
        if code in _STAYED_UNSET:
            return default
        if code:
            self._raise_for_code(code, payload)
        return self._unpack(payload[0])

    async def get_versioned(self, timeout: Timeout = None) -> Versioned[T]:
        """Return the value with its revision; otherwise like `get`."""
        blob, revision = await self._call(Get(self._key), timeout)
        return Versioned(self._unpack(blob), revision)

    async def compare_and_set(
        self,
        expected: T | Unset = NOT_GIVEN,
        value: T = NOT_GIVEN,
        *,
        revision: int | None = None,
        timeout: Timeout = None,
        ttl: Timeout = None,
    ) -> bool:
        """Set the value if the variable is as expected; return whether it was.

        Args:
            expected: the value it must have, or `UNSET`. 1 and 1.0 are equal here, but {1} and {1.0} are not.
            value: the new value.
            revision: instead of `expected`: the revision it must have; 0 stands for unset.
            timeout: how long the call may take; None takes the client's own timeout.
            ttl: unset the variable after this time; None for never.

        Raises: as `set`.
        """
        if value is NOT_GIVEN:
            raise TypeError("compare_and_set needs a new value")
        operation = CompareAndSet(
            self._key, pack_condition(expected, revision, self._pack), self._pack(value), parse_ttl_ms(ttl)
        )
        return await self._change(operation, timeout) is None

    async def update(
        self,
        function: Callable[[T], T | Unset | Awaitable[T | Unset]],
        timeout: Timeout = None,
        *,
        default: T = NOT_GIVEN,
        ttl: Timeout = None,
    ) -> T:
        """Replace the value by `function(value)`, and return the new one.

        If another client changes the variable meanwhile, the function is called again with the newer value.
        So no change is lost. The function should have no side effects.

        Args:
            function: takes the value and returns the new one, or `UNSET` to delete the variable. In asyncio
                it may be a coroutine function.
            timeout: bound on the whole, with the time that the function takes.
            default: the argument of the function if the variable is unset. Without a default, `update` waits
                until the variable is set.
            ttl: unset the variable after this time; None for never.

        Raises:
            TypeError: the function returned None for another value, as functions do that change a list in
                place. The variable is unchanged.
            CallTimeout: the call timed out, and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect. Also as `set`.
        """
        check_function(function, "update")  # before it waits for a value
        ttl_ms, deadline = parse_ttl_ms(ttl), self._deadline(timeout)
        current = await read_for_update(self, default, deadline.left_s())
        while True:
            value: Any = function(current.value)
            if inspect.isawaitable(value):
                value = await value
            newer = await try_update(self, current, value, default, ttl_ms, deadline.left_s())
            if newer is None:
                return cast(T, value)
            current = newer

    async def _change(self, operation: Operation[Any], timeout: Timeout) -> tuple[bytes | None, int] | None:
        """Return None if the variable was as expected, else the present value and its revision."""
        code, payload = await self._client.request(operation, parse_timeout(timeout) or None)
        if code == Code.CONFLICT:
            return (None, 0) if payload is None else payload
        if code:
            self._raise_for_code(code, payload)
        return None

    async def _get_or_default(self, default: T, timeout: Timeout) -> Versioned[T]:
        code, payload = await self._client.request(Get(self._key, wait=False), parse_timeout(timeout) or None)
        if code == Code.UNSET:
            return Versioned(copy.deepcopy(default), 0)  # the function may change it, and be called again
        if code:
            self._raise_for_code(code, payload)
        return Versioned(self._unpack(payload[0]), payload[1])

    async def add(self, n: float = 1, timeout: Timeout = None, *, ttl: Timeout = None) -> T:
        """Add a number and return the sum, atomically. An unset variable counts as 0.

        Args:
            timeout: how long the call may take; None takes the client's own timeout.
            ttl: if the variable is unset, unset it again after this time; None for never. If it is set, it
                keeps the time that it has left.

        Raises:
            WrongType: the present value is not a number.
            NumberOverflow: the sum of two ints does not fit into 64 bits.
            TypeError: `n` is not a number. Otherwise as `set`.
        """
        blob = self._pack(cast(T, checked_number(n)))
        return await add_packed(self, blob, timeout, ttl)

    async def delete(self, timeout: Timeout = None) -> bool:
        """Make the variable unset; return whether it was set. Raises: as `set`."""
        return await self._call(Delete(self._key), timeout)

    async def ttl(self, timeout: Timeout = None) -> float | None:
        """Return how many seconds the variable still lives; None if it has no time to live.

        Raises:
            CallTimeout: the variable is unset.
        """
        left_ms = await self._call(Ttl(self._key), timeout)
        return left_ms / 1000 if left_ms else None

    async def touch(self, ttl: Timeout = None, timeout: Timeout = None) -> bool:
        """Give the variable another time to live; return whether it is set. The revision stays.

        Args:
            ttl: unset the variable after this time; None for never.
        """
        return await self._call(Touch(self._key, parse_ttl_ms(ttl)), timeout)

    async def watch(
        self, timeout: Timeout = None, *, deleted: bool = True
    ) -> AsyncIterator[Versioned[T | Unset]]:
        """Iterate over the value as it changes, the present one first if there is one.

        Values that are replaced quickly may be skipped; the newest value never is. A deletion shows as
        `Versioned(UNSET, 0)`.

        Args:
            timeout: how long to wait for each change; None for ever.
            deleted: whether deletions come, too.

        Raises:
            CallTimeout: the value did not change in time.
        """
        seen = 0
        while True:
            change = await self.next_change(seen, timeout)
            seen = change.revision
            if deleted or seen:
                yield change

    async def next_change(self, seen_revision: int, timeout: Timeout = None) -> Versioned[T | Unset]:
        """Return the value as soon as its revision differs from `seen_revision` (0: unset).

        Raises:
            ValueError: `seen_revision` is no revision.
            CallTimeout: the revision did not change in time.
        """
        blob, revision = await self._call(Watch(self._key, checked_revision(seen_revision)), timeout)
        return Versioned(UNSET if blob is None else self._unpack(blob), revision)


def set_operation(variable: Variable[T], value: T, ttl: Timeout, ephemeral: bool) -> Set:
    """Return the operation that sets a variable. Raises TypeError or ValueError."""
    if ttl is None and ephemeral is False:
        return Set(variable._key, variable._pack(value))
    if ephemeral not in (False, True):
        raise TypeError(f"ephemeral is True or False, not {ephemeral!r:.50}")
    return Set(variable._key, variable._pack(value), parse_ttl_ms(ttl), bool(ephemeral))


def parse_ttl_ms(ttl: Timeout) -> int:
    """Return a time to live as it is sent. Raises TypeError or ValueError."""
    return 0 if ttl is None else parse_duration_ms(ttl, what="ttl")


def checked_number(n: float) -> float:
    """Return what can be added. Raises TypeError."""
    if type(n) not in (int, float):
        raise TypeError(f"add takes an int or a float, not {type(n).__qualname__}")
    return n


async def add_packed(variable: Variable[T], number: bytes, timeout: Timeout, ttl: Timeout) -> T:
    """Add a packed number and return the sum."""
    blob, _ = await variable._call(Add(variable._key, number, parse_ttl_ms(ttl)), timeout)
    return variable._unpack(blob)


async def read_for_update(variable: Variable[T], default: T, timeout: Timeout) -> Versioned[T]:
    """Return the first argument for the function of an update."""
    if default is NOT_GIVEN:
        return await variable.get_versioned(timeout)
    return await variable._get_or_default(default, timeout)


async def try_update(
    variable: Variable[T], current: Versioned[T], value: Any, default: T, ttl_ms: int, timeout: Timeout
) -> Versioned[T] | None:
    """Set what the function returned, unless the variable changed.

    Return None, or the argument for the next attempt.
    """
    if value is None and current.value is not None:
        raise TypeError(
            f"{variable._what}: the function of the update returned None, so nothing was changed. "
            "Return the new value, even if you changed the old one in place. UNSET deletes the variable"
        )
    if value is UNSET:
        if not current.revision:
            return None  # it is unset
        newer = await variable._change(Delete(variable._key, current.revision), timeout)
    else:
        condition = current.revision or None
        operation = CompareAndSet(variable._key, condition, variable._pack(value), ttl_ms)
        newer = await variable._change(operation, timeout)
    if newer is None:
        return None
    blob, revision = newer
    if blob is None:
        return await read_for_update(variable, default, timeout)
    return Versioned(variable._unpack(blob), revision)
