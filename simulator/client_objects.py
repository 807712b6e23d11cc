"""The in-memory state of a simulated client process: its handles and the grants that they hold."""

import re
from collections.abc import Callable, Hashable, Iterator
from typing import Any, NamedTuple, TypeVar

from raftcoord import aio
from raftcoord.client.grants.hold import Hold
from raftcoord.client.lease_handle import LeaseHandle
from simulator.programs import Program, SyncAdapter

_H = TypeVar("_H", bound=LeaseHandle)
_T = TypeVar("_T")


def numeric_suffix(name: str, prefix: str) -> int:
    """Return the number that follows `prefix` in an object name, or 0 if the name has another form."""
    match = re.fullmatch(rf"{prefix}(\d+)", name)
    return 0 if match is None else int(match[1])


class BelievedGrant(NamedTuple):
    """A grant that a client currently believes it holds."""

    description: str
    fence: int


class ClientObjects:
    """Creates and tracks the handles of one client process.

    Args:
        number: the number of the client's host.
        program: runs the threads of the process.
        is_synchronous: whether to use the synchronous API, on threads.
    """

    def __init__(self, client: aio.Client, number: int, program: Program, is_synchronous: bool) -> None:
        self.client = client
        self.number = number
        self.program = program
        self.is_synchronous = is_synchronous
        self._cache: dict[Hashable, Any] = {}
        self._leases: list[LeaseHandle] = []
        self._idle: dict[Hashable, LeaseHandle] = {}  # returned handles, available for reuse
        self._keys: dict[LeaseHandle, Hashable] = {}
        self._lost: set[int] = set()  # ids of the handles whose `on_lost` was called
        self.guarded: set[LeaseHandle] = set()  # handles with a task inside their guarded block

    def get_or_create(self, key: Hashable, make: Callable[[], _T]) -> _T:
        """Return the object cached under `key`, creating it on first use."""
        if key not in self._cache:
            self._cache[key] = make()
        value: _T = self._cache[key]
        return value

    def drop(self, key: Hashable) -> None:
        """Remove an object from the cache."""
        del self._cache[key]

    def new(self, kind: Callable[..., _T], *args: Any, **options: Any) -> _T:
        """Create a handle of the asyncio class `kind`, or its synchronous counterpart if `is_synchronous`."""
        if not self.is_synchronous:
            return kind(*args, client=self.client, **options)
        synchronous: Any = SyncAdapter(self.program, kind, *args, **options)
        return synchronous  # type: ignore[no-any-return]

    # Grants.

    def checkout_handle(self, make: Callable[[Callable[[], object]], _H], key: Hashable = None) -> _H:
        """Return a lease handle for exclusive use until `return_handle`.

        Args:
            make: creates a handle, given its `on_lost` callback.
            key: consecutive uses with the same key share a handle, which tests that an earlier loss does not
                affect the next use. None always creates a new handle.
        """
        idle: Any = self._idle.pop(key, None)
        handle: _H = idle or make(lambda: self._lost.add(id(handle)))
        self._leases.append(handle)
        if key is not None:
            self._keys[handle] = key
        return handle

    def was_notified_of_loss(self, handle: LeaseHandle) -> bool:
        """Whether the handle's `on_lost` was called since it was checked out."""
        return id(handle) in self._lost

    def return_handle(self, handle: LeaseHandle) -> None:
        """Stop tracking a handle. If it has a key and holds nothing, keep it for reuse."""
        self._leases.remove(handle)
        self._lost.discard(id(handle))
        key = self._keys.pop(handle, None)
        if key is not None and not list(handle._holdings):
            self._idle[key] = handle

    def holds(self) -> set[Hold]:
        """Return the holds of all checked-out handles."""
        return {hold for handle in self._leases for hold in handle._holdings}

    def believed_grants(self) -> Iterator[BelievedGrant]:
        """Yield every grant that the client currently believes it holds."""
        for handle in self._leases:
            for hold in handle._holdings:
                if hold.is_alive():
                    yield BelievedGrant(f"{handle.KIND} {handle.name!r}", hold.fence)

    def unreported_losses(self) -> Iterator[tuple[object, str]]:
        """Yield (unique key, description) for each loss that has not reached the holder yet."""
        for handle in self._leases:
            if all(hold.is_alive() for hold in handle._holdings):
                continue
            description = f"{handle.KIND} {handle.name!r}"
            if not self.was_notified_of_loss(handle):
                yield ("told", id(handle)), f"lost {description} but was not notified"
            if handle in self.guarded:
                yield ("guarded", id(handle)), f"lost {description} but is still in its guarded block"
