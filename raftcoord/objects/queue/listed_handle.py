"""The results of `Queue.items`, shared by the synchronous and asyncio APIs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, NamedTuple

from raftcoord.client.typed_values import T, plain_or_packed
from raftcoord.objects.queue.failure_handle import decode_failure
from raftcoord.objects.queue.operations import ListedItem, Place
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name, unpack_value

LISTING_UNSUPPORTED: Final = "cannot be listed: listing requires cluster version 3; run `raftcoord upgrade`"


@public("raftcoord")
class QueueItem(Generic[T]):
    """A waiting item, as listed by `Queue.items`.

    Attributes:
        priority: 0 to 9.
        headers: the `headers` passed to `put`; an empty dict if there were none.
        key: the deduplication `key` passed to `put`, or None.
        deliveries: how many times `claim` has delivered the item so far.
        due_in_s: seconds until a delayed item becomes available; None if it already is.
        expires_in_s: seconds until the item is dropped if it is still waiting; None without a `ttl`.
        last_failure: a `DeliveryFailure` that says why the latest failed delivery failed, or None; see
            `Claim.last_failure`.
    """

    __slots__ = (
        "_blob",
        "_unpack",
        "deliveries",
        "due_in_s",
        "expires_in_s",
        "headers",
        "key",
        "last_failure",
        "priority",
    )

    def __init__(
        self, listed: ListedItem, unpack: Callable[[bytes], T], failure: Sequence[Any] | None = None
    ) -> None:
        self._blob, self._unpack = listed.value, unpack
        self.priority = listed.priority
        self.headers: dict[str, str] = {} if listed.headers is None else unpack_value(listed.headers)
        self.key: Name | None = None if listed.key is None else unpack_value(listed.key)
        self.deliveries = listed.deliveries
        self.due_in_s = None if listed.due_in_ms is None else listed.due_in_ms / 1000
        self.expires_in_s = None if listed.expires_in_ms is None else listed.expires_in_ms / 1000
        self.last_failure = decode_failure(failure)

    def __getstate__(self) -> tuple[None, dict[str, Any]]:
        # Releases before 0.5.0 have no slot for `last_failure`, and their pickles lack it.
        names = (name for name in QueueItem.__slots__ if name != "last_failure" or self.last_failure)
        return None, {name: getattr(self, name) for name in names}

    def __setstate__(self, state: tuple[None, dict[str, Any]]) -> None:
        for name, value in {"last_failure": None, **state[1]}.items():
            setattr(self, name, value)

    def __repr__(self) -> str:
        names = ("priority", "headers", "key", "deliveries", "due_in_s", "expires_in_s", "last_failure")
        others = {name: getattr(self, name) for name in names}
        shown = "".join(f", {name}={value!r}" for name, value in others.items() if value not in (None, 0, {}))
        return f"<QueueItem {self.plain!r:.200}{shown}>"

    @property
    def value(self) -> T:
        """The item's value. Raises `WrongType` if it does not match the queue's `type`."""
        return self._unpack(self._blob)

    @property
    def plain(self) -> Any:
        """The value without conversion to the queue's `type`. A value from a newer release stays packed."""
        return plain_or_packed(self._blob)


class ItemPage(NamedTuple, Generic[T]):
    """One page of items, and the cursor for the next page; None on the last page."""

    items: list[QueueItem[T]]
    cursor: Place | None


def decode_page(result: Any, unpack: Callable[[bytes], T]) -> ItemPage[T]:
    """Decode a response to `Items` or `ItemsExplained`."""
    cursor, listed = result
    length = len(ListedItem._fields)
    items = [QueueItem(ListedItem(*fields[:length]), unpack, *fields[length:]) for fields in listed]
    return ItemPage(items, None if cursor is None else Place(*cursor))
