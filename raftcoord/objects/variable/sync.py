# `make generate` writes this file from the `*handle.py` next to it. Edit those, and run it again.
"""The synchronous objects of this folder; `raftcoord.sync.handle` says what they have in common."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import UnionType
from typing import Any, Generic, overload

from raftcoord.client.timeouts import Timeout
from raftcoord.client.typed_values import D, T
from raftcoord.objects.variable import handle, service_handle
from raftcoord.objects.variable.handle import NOT_GIVEN, Unset, Versioned
from raftcoord.objects.variable.sync_base import SyncService, SyncVariable
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.blocks import ends_block
from raftcoord.sync.client import Client
from raftcoord.sync.handle import SyncHandle, SyncTypedHandle, given_or_current


@public("raftcoord")
class Service(SyncService):
    """The addresses of all programs that offer a service. Each is an ephemeral variable below `name/`.

    Args:
        name: a str, such as "web".
        client: the client to use; None takes the current one.
    """

    _aio: service_handle.Service

    def __init__(self, name: str, client: Client | None = None) -> None:
        client = given_or_current(client)
        aio = service_handle.Service(name, client.aio)
        SyncHandle.__init__(self, client, aio)

    def register(self, address: Any, timeout: Timeout = None) -> Service:
        """Offer the service at this address until `leave`, or until the end of a `with` block.

        If the client's session ends, the address is missing until the client has a new one. A forked process
        does not offer the service; it may call `register` itself.
        """
        self._client.run(self._aio.register(address, timeout))
        return self

    def leave(self, timeout: Timeout = None) -> None:
        """Offer the service no more."""
        self._client.run(self._aio.leave(timeout))

    def __enter__(self) -> Service:
        self._client.run(self._aio.__aenter__())
        return self

    @ends_block
    def __exit__(self, *error: object) -> None:
        self._client.run(self._aio.__aexit__(*error))

    def addresses(self, timeout: Timeout = None) -> list[Any]:
        """Return all addresses, as they are now."""
        return self._client.run(self._aio.addresses(timeout))

    def pick(self, timeout: Timeout = None) -> Any:
        """Return the address of one program, at random; wait until there is one.

        While no replica can be reached, it is one that this object knows from before.

        Raises:
            CallTimeout: no program offers the service in time.
        """
        return self._client.run(self._aio.pick(timeout))


@public("raftcoord")
class Variable(SyncVariable, Generic[T]):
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

    _aio: handle.Variable[T]

    def __init__(
        self,
        name: Name | None = None,
        client: Client | None = None,
        *,
        type: type[T] | UnionType | None = None,
    ) -> None:
        client = given_or_current(client)
        aio = handle.Variable(name, client.aio, type=type)
        SyncTypedHandle.__init__(self, client, aio)

    def set(self, value: T, timeout: Timeout = None, *, ttl: Timeout = None, ephemeral: bool = False) -> None:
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
        self._client.run(self._aio.set(self._stored(value), timeout, ttl=ttl, ephemeral=ephemeral))

    @overload
    def get(self, timeout: Timeout = None) -> T: ...

    @overload
    def get(self, timeout: Timeout = None, *, default: D) -> T | D: ...

    def get(self, timeout: Timeout = None, *, default: Any = NOT_GIVEN) -> Any:
        """Return the value; wait until there is one.

        Args:
            timeout: None waits for ever, 0 does not wait.
            default: returned if the variable is unset. The call then waits only if it has a timeout.

        Raises:
            CallTimeout: the variable stayed unset, and there is no default (a TimeoutError).
            WrongType: the value does not have the `type` of this object.
        """
        return self._client.run(self._aio.get(timeout, default=default), self._value)

    def get_versioned(self, timeout: Timeout = None) -> Versioned[T]:
        """Return the value with its revision; otherwise like `get`."""
        return self._client.run(self._aio.get_versioned(timeout), self._value)

    def compare_and_set(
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
        return self._client.run(
            self._aio.compare_and_set(
                self._stored(expected), self._stored(value), revision=revision, timeout=timeout, ttl=ttl
            )
        )

    def update(
        self,
        function: Callable[[T], T | Unset],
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
        return self._update(function, timeout, default=default, ttl=ttl)

    def add(self, n: float = 1, timeout: Timeout = None, *, ttl: Timeout = None) -> T:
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
        return self._add(n, timeout, ttl=ttl)

    def delete(self, timeout: Timeout = None) -> bool:
        """Make the variable unset; return whether it was set. Raises: as `set`."""
        return self._client.run(self._aio.delete(timeout))

    def ttl(self, timeout: Timeout = None) -> float | None:
        """Return how many seconds the variable still lives; None if it has no time to live.

        Raises:
            CallTimeout: the variable is unset.
        """
        return self._client.run(self._aio.ttl(timeout))

    def touch(self, ttl: Timeout = None, timeout: Timeout = None) -> bool:
        """Give the variable another time to live; return whether it is set. The revision stays.

        Args:
            ttl: unset the variable after this time; None for never.
        """
        return self._client.run(self._aio.touch(ttl, timeout))

    def watch(self, timeout: Timeout = None, *, deleted: bool = True) -> Iterator[Versioned[T | Unset]]:
        """Iterate over the value as it changes, the present one first if there is one.

        Values that are replaced quickly may be skipped; the newest value never is. A deletion shows as
        `Versioned(UNSET, 0)`.

        Args:
            timeout: how long to wait for each change; None for ever.
            deleted: whether deletions come, too.

        Raises:
            CallTimeout: the value did not change in time.
        """
        return self._watch(timeout, deleted=deleted)

    def next_change(self, seen_revision: int, timeout: Timeout = None) -> Versioned[T | Unset]:
        """Return the value as soon as its revision differs from `seen_revision` (0: unset).

        Raises:
            ValueError: `seen_revision` is no revision.
            CallTimeout: the revision did not change in time.
        """
        return self._client.run(self._aio.next_change(seen_revision, timeout), self._value)
