"""What one client process has in its memory: the handles of objects, and what it holds."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterator
from typing import Any, NamedTuple, TypeVar

from raftcoord import aio
from raftcoord.client.holdings import Hold
from raftcoord.client.lease_handle import LeaseHandle
from raftcoord.testing.world.programs import Program, SyncAdapter

_H = TypeVar("_H", bound=LeaseHandle)
_T = TypeVar("_T")


def numeric_suffix(name: str, prefix: str) -> int:
    """Return the number behind a prefix in an object's name; 0 when it does not begin with that."""
    match = re.fullmatch(rf"{prefix}(\d+)", name)
    return 0 if match is None else int(match[1])


class BelievedGrant(NamedTuple):
    """A grant that a client takes for its own at this moment."""

    description: str
    fence: int


class ClientObjects:
    """The memory of one client process.

    Args:
        number: of its host.
        program: has the threads of the process.
        is_synchronous: whether the calls of its objects are made on threads.
    """

    def __init__(self, client: aio.Client, number: int, program: Program, is_synchronous: bool) -> None:
        self.client, self.number, self.program = client, number, program
        self.is_synchronous = is_synchronous
        self._cache: dict[Hashable, Any] = {}
        self._leases: list[LeaseHandle] = []
        self._idle: dict[Hashable, LeaseHandle] = {}  # not in use, and used again by whoever asks next
        self._keys: dict[LeaseHandle, Hashable] = {}
        self._lost: set[int] = set()  # handles, by identity, that were told of a loss
        self.guarded: set[LeaseHandle] = set()  # in whose guarded blocks a task is

    def get_or_create(self, key: Hashable, make: Callable[[], _T]) -> _T:
        """Return what the process keeps under a key; it is made when it is asked for first."""
        if key not in self._cache:
            self._cache[key] = make()
        value: _T = self._cache[key]
        return value

    def drop(self, key: Hashable) -> None:
        """Keep this no longer."""
        del self._cache[key]

    def new(self, kind: Callable[..., _T], *args: Any, **options: Any) -> _T:
        """Make an object, given its asyncio class; if the program is synchronous, that of its threads."""
        if not self.is_synchronous:
            return kind(*args, client=self.client, **options)
        synchronous: Any = SyncAdapter(self.program, kind, *args, **options)
        return synchronous  # type: ignore[no-any-return]

    # What is held.

    def checkout_handle(self, make: Callable[[Callable[[], object]], _H], key: Hashable = None) -> _H:
        """Return a handle of something that can be held; two uses at a time have two.

        Args:
            make: takes what the handle is to call on a loss.
            key: uses with the same one have the same handle, one after the other: what it remembers of a
                loss must not be in the way of the next one. Without a key, it is a new handle.
        """
        idle: Any = self._idle.pop(key, None)
        handle: _H = idle or make(lambda: self._lost.add(id(handle)))
        self._leases.append(handle)
        if key is not None:
            self._keys[handle] = key
        return handle

    def was_notified_of_loss(self, handle: LeaseHandle) -> bool:
        """Whether `on_lost` was called for what this handle held."""
        return id(handle) in self._lost

    def return_handle(self, handle: LeaseHandle) -> None:
        """This handle is not used any more."""
        self._leases.remove(handle)
        self._lost.discard(id(handle))
        key = self._keys.pop(handle, None)
        if key is not None and not list(handle._holdings):
            self._idle[key] = handle

    def holds(self) -> set[Hold]:
        """Return what the handles in use hold."""
        return {hold for handle in self._leases for hold in handle._holdings}

    def believed_grants(self) -> Iterator[BelievedGrant]:
        """Yield every grant that this client takes for its own at this moment."""
        for handle in self._leases:
            for hold in handle._holdings:
                if hold.is_alive():
                    yield BelievedGrant(f"{handle.KIND} {handle.name!r}", hold.fence)

    def unreported_losses(self) -> Iterator[tuple[object, str]]:
        """Yield the losses that had no effect yet, each with a key that tells it apart."""
        for handle in self._leases:
            if all(hold.is_alive() for hold in handle._holdings):
                continue
            description = f"{handle.KIND} {handle.name!r}"
            if not self.was_notified_of_loss(handle):
                yield ("told", id(handle)), f"has lost {description}, and was not told"
            if handle in self.guarded:
                yield ("guarded", id(handle)), f"has lost {description}, and is in its guarded block"
