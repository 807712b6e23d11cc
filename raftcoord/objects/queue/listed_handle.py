"""Items of a queue as a list shows them, for both flavours."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Generic, NamedTuple

from raftcoord.client.typed_values import T, plain_or_packed
from raftcoord.objects.queue.operations import ListedItem, Place
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name, unpack_value

LISTING_UNSUPPORTED: Final = "cannot be listed: the cluster needs version 3: run `raftcoord upgrade`"


@public("raftcoord")
class QueueItem(Generic[T]):
    """An item that waits in a queue; see `Queue.items`.

    Attributes:
        priority: 0 to 9.
        headers: the `headers` with which it was put; an empty dict if there were none.
        key: the `key` with which it was put, or None.
        deliveries: how often a `claim` has delivered it so far.
        due_in_s: in how many seconds a delayed item joins the line; None if it is there.
        expires_in_s: in how many seconds it is dropped if it still waits; None without a `ttl`.
    """

    __slots__ = ("_blob", "_unpack", "deliveries", "due_in_s", "expires_in_s", "headers", "key", "priority")

    def __init__(self, listed: ListedItem, unpack: Callable[[bytes], T]) -> None:
        self._blob, self._unpack = listed.value, unpack
        self.priority = listed.priority
        self.headers: dict[str, str] = {} if listed.headers is None else unpack_value(listed.headers)
        self.key: Name | None = None if listed.key is None else unpack_value(listed.key)
        self.deliveries = listed.deliveries
        self.due_in_s = None if listed.due_in_ms is None else listed.due_in_ms / 1000
        self.expires_in_s = None if listed.expires_in_ms is None else listed.expires_in_ms / 1000

    def __repr__(self) -> str:
        names = ("priority", "headers", "key", "deliveries", "due_in_s", "expires_in_s")
        others = {name: getattr(self, name) for name in names}
        shown = "".join(f", {name}={value!r}" for name, value in others.items() if value not in (None, 0, {}))
        return f"<QueueItem {self.plain!r:.200}{shown}>"

    @property
    def value(self) -> T:
        """What was put. Raises WrongType if it does not have the type of the queue."""
        return self._unpack(self._blob)

    @property
    def plain(self) -> Any:
        """The value as programs see it that name no type; packed, if it came from a newer release."""
        return plain_or_packed(self._blob)


class ItemPage(NamedTuple, Generic[T]):
    """Some items of a queue, and where the next ones follow; None if these are the last."""

    items: list[QueueItem[T]]
    cursor: Place | None


def decode_page(result: Any, unpack: Callable[[bytes], T]) -> ItemPage[T]:
    """Return the page in an answer to `Items`."""
    cursor, listed = result
    items = [QueueItem(ListedItem(*fields), unpack) for fields in listed]
    return ItemPage(items, None if cursor is None else Place(*cursor))
