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
    """Service discovery: a registry of the addresses of a service's live instances.

    Each address is an ephemeral variable under the prefix `name/`, so it disappears when its session ends.

    Args:
        name: the service name, a str such as "web".
        client: the client to use; defaults to the current client.
    """

    _aio: service_handle.Service

    def __init__(self, name: str, client: Client | None = None) -> None:
        client = given_or_current(client)
        aio = service_handle.Service(name, client.aio)
        SyncHandle.__init__(self, client, aio)

    def register(self, address: Any, timeout: Timeout = None) -> Service:
        """Register an address until `leave` is called or the `with` block exits.

        If the session ends, the address disappears until the client registers it again in its next session. A
        forked child does not inherit the registration, but can call `register` itself.
        """
        self._client.run(self._aio.register(address, timeout))
        return self

    def leave(self, timeout: Timeout = None) -> None:
        """Deregister this handle's address. Does nothing if none is registered."""
        self._client.run(self._aio.leave(timeout))

    def __enter__(self) -> Service:
        self._client.run(self._aio.__aenter__())
        return self

    @ends_block
    def __exit__(self, *error: object) -> None:
        self._client.run(self._aio.__aexit__(*error))

    def addresses(self, timeout: Timeout = None) -> list[Any]:
        """Return the addresses of all registered instances."""
        return self._client.run(self._aio.addresses(timeout))

    def pick(self, timeout: Timeout = None) -> Any:
        """Return the address of a random instance, blocking until there is one.

        While no replica is reachable, the address comes from this handle's cache and may be stale.

        Raises:
            CallTimeout: no instance was registered in time.
        """
        return self._client.run(self._aio.pick(timeout))


@public("raftcoord")
class Variable(SyncVariable, Generic[T]):
    """A replicated value shared by all clients. Reads are linearizable: they see every acknowledged write.

    Args:
        name: a str, int, bytes or a tuple of these; None generates a random name.
        client: the client to use; defaults to the current client.
        type: the value type, such as `int`, a dataclass, an enum or `list[Job]`. Values of other types are
            rejected.

    Without `type`, a value can be None, bool, int (64 bits), float, Decimal, str, bytes, UUID, datetime,
    date, time or timedelta, or a list, tuple, set, frozenset or dict of these. Values are serialized with
    MessagePack, never pickled, and are limited to 1 MiB. A value is read back equal and with the same type,
    except that an instance of a subclass, such as a `StrEnum`, is read back as its base type.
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
        """Set the value.

        `ttl` and `ephemeral` apply only to this value, so the next write by any client cancels them. The
        exception is `add`, which keeps the remaining TTL.

        Args:
            timeout: the time limit for the call; None uses the client's default timeout.
            ttl: delete the variable after this long; None for no expiry.
            ephemeral: delete the variable when this client's session ends.

        Raises:
            TypeError: the value has an unsupported type.
            ValueTooLarge: the serialized value exceeds 1 MiB.
            CallTimeout: the call timed out and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        self._client.run(self._aio.set(self._stored(value), timeout, ttl=ttl, ephemeral=ephemeral))

    @overload
    def get(self, timeout: Timeout = None) -> T: ...

    @overload
    def get(self, timeout: Timeout = None, *, default: D) -> T | D: ...

    def get(self, timeout: Timeout = None, *, default: Any = NOT_GIVEN) -> Any:
        """Return the value, blocking while the variable is unset.

        Args:
            timeout: how long to wait; None waits indefinitely, and 0 does not wait.
            default: the value to return if the variable is unset. With a default, the call waits only if you
                also pass a timeout.

        Raises:
            CallTimeout: the variable stayed unset, and there is no default (a TimeoutError).
            WrongType: the value does not match this handle's `type`.
        """
        return self._client.run(self._aio.get(timeout, default=default), self._value)

    def get_versioned(self, timeout: Timeout = None) -> Versioned[T]:
        """Like `get`, but return the value together with its revision."""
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
        """Atomically set the value if the variable matches `expected` or `revision`. Return whether it did.

        Raises the same errors as `set`.

        Args:
            expected: the expected value, or `UNSET`. 1 and 1.0 compare equal, but {1} and {1.0} do not.
            value: the new value.
            revision: the expected revision, as an alternative to `expected`; 0 means unset.
            timeout: the time limit for the call; None uses the client's default timeout.
            ttl: delete the variable after this long; None for no expiry.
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
        """Atomically replace the value with `function(value)`, and return the new value.

        If another client writes the variable in between, the function is called again with the newer value,
        so no update is lost. The function should therefore have no side effects.

        Args:
            function: takes the current value and returns the new value, or `UNSET` to delete the variable. In
                asyncio it may be a coroutine function.
            timeout: the time limit for the whole update, including retries and the function's run time.
            default: the value to pass to the function if the variable is unset. Without a default, `update`
                blocks until the variable is set.
            ttl: delete the variable after this long; None for no expiry.

        Raises:
            TypeError: the new value has an unsupported type, or the function returned None for a value that
                was not None, typically after modifying it in place. The variable is unchanged.
            ValueTooLarge: the serialized value exceeds 1 MiB.
            CallTimeout: the call timed out and had no effect.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
        """
        return self._update(function, timeout, default=default, ttl=ttl)

    def add(self, n: float = 1, timeout: Timeout = None, *, ttl: Timeout = None) -> T:
        """Atomically add `n` and return the sum. An unset variable counts as 0.

        Timeouts raise the same errors as in `set`.

        Args:
            timeout: the time limit for the call; None uses the client's default timeout.
            ttl: if this call creates the variable, delete it after this long. An existing variable keeps its
                remaining TTL.

        Raises:
            WrongType: the current value is not a number.
            NumberOverflow: the sum of two ints does not fit in 64 bits.
            TypeError: `n` is not an int or a float.
        """
        return self._add(n, timeout, ttl=ttl)

    def delete(self, timeout: Timeout = None) -> bool:
        """Unset the variable, and return whether it was set. Timeouts raise the same errors as in `set`."""
        return self._client.run(self._aio.delete(timeout))

    def ttl(self, timeout: Timeout = None) -> float | None:
        """Return the remaining TTL in seconds, or None if the variable has no TTL.

        Raises:
            CallTimeout: the variable is unset.
        """
        return self._client.run(self._aio.ttl(timeout))

    def touch(self, ttl: Timeout = None, timeout: Timeout = None) -> bool:
        """Replace the TTL without changing the value or revision. Return whether the variable is set.

        Args:
            ttl: delete the variable this long from now; None removes the TTL.
        """
        return self._client.run(self._aio.touch(ttl, timeout))

    def watch(self, timeout: Timeout = None, *, deleted: bool = True) -> Iterator[Versioned[T | Unset]]:
        """Yield the current value, if there is one, and then the latest value after each change.

        Watches coalesce: intermediate values may be skipped when writes come in quick succession, but the
        latest value never is. To see every event, use a topic. A deletion is yielded as `Versioned(UNSET,
        0)`.

        Args:
            timeout: how long to wait for each change; None waits indefinitely.
            deleted: whether to yield deletions.

        Raises:
            CallTimeout: the value did not change in time.
        """
        return self._watch(timeout, deleted=deleted)

    def next_change(self, seen_revision: int, timeout: Timeout = None) -> Versioned[T | Unset]:
        """Block until the revision differs from `seen_revision` (0 for unset), and return the new state.

        Raises:
            ValueError: `seen_revision` is not a valid revision.
            CallTimeout: the revision did not change in time.
        """
        return self._client.run(self._aio.next_change(seen_revision, timeout), self._value)
