"""Items of queues, and where they are outside of the line: delayed, on loan to a session, or claimed."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec import Struct

from raftcoord.machine.sizes import SLOT_BYTES
from raftcoord.machine.sizes import size_of as size_of_field
from raftcoord.machine.wait_queue import Kind

_LEGACY_POSITION_BASE: Final = -(2**61)  # as a position
_LOAN_BYTES: Final = SLOT_BYTES + size_of_field([0, "queues", [b"", 0, 0, []]])


class TrackedItem(NamedTuple):
    """An item with a key, or one that came back from a claim."""

    value: bytes
    deliveries: int
    key: bytes | None


class LabelledItem(NamedTuple):
    """An item with what only clusters of version 2 have; the first fields are those of `TrackedItem`."""

    value: bytes
    deliveries: int
    key: bytes | None
    priority: int
    headers: bytes | None
    once_for_ms: int


BareItem: TypeAlias = "bytes | TrackedItem | LabelledItem"  # nearly all of them are plain values


class PositionedItem(NamedTuple):
    """An item with its place in the line (see `ready_items.py`); only clusters of version 3 have these.

    Attributes:
        expires_ms: when it is dropped if it waits; 0 for never.
    """

    position: int
    number: int
    item: BareItem
    expires_ms: int = 0


Item: TypeAlias = "BareItem | PositionedItem"


def without_position(item: Item) -> BareItem:
    """Return an item without its place."""
    return item.item if isinstance(item, PositionedItem) else item


def with_positions(items: Sequence[Item], number: int, position: int | None) -> list[PositionedItem]:
    """Return items that were away, each with its place.

    Args:
        number: of their loan, claim or delay. If that began before version 3, it puts them before all others.
        position: of the first one, if they stood next to each other in a plain line.
    """
    if position is not None:
        return [
            PositionedItem(position + index, 0, without_position(item)) for index, item in enumerate(items)
        ]
    return [
        item
        if isinstance(item, PositionedItem)
        else PositionedItem(_LEGACY_POSITION_BASE + number, index, item)
        for index, item in enumerate(items)
    ]


def priority_of(item: Item) -> int:
    """Return the priority of an item; 0 for most."""
    item = item.item if isinstance(item, PositionedItem) else item
    return item.priority if isinstance(item, LabelledItem) else 0


def item_of(
    value: bytes,
    deliveries: int = 0,
    key: bytes | None = None,
    priority: int = 0,
    headers: bytes | None = None,
    once_for_ms: int = 0,
) -> BareItem:
    """Return an item in its shortest form."""
    if priority or headers is not None or once_for_ms:
        return LabelledItem(value, deliveries, key, priority, headers, once_for_ms)
    return TrackedItem(value, deliveries, key) if deliveries or key is not None else value


def value_of(item: Item) -> bytes:
    """Return what was put."""
    return (
        item
        if isinstance(item, bytes)
        else value_of(item.item)
        if isinstance(item, PositionedItem)
        else item.value
    )


def size_of(item: Item) -> int:
    """Return its size in bytes."""
    return len(item) if isinstance(item, bytes) else len(value_of(item))


def stored_bytes(items: Iterable[Item]) -> int:
    """Return what items take of the store."""
    size_bytes = 0
    for item in items:
        size_bytes += SLOT_BYTES + (len(item) if isinstance(item, bytes) else _parts_bytes(item))
    return size_bytes


def _parts_bytes(item: TrackedItem | LabelledItem | PositionedItem) -> int:
    if isinstance(item, PositionedItem):
        inner = item.item
        return SLOT_BYTES * len(item) + (len(inner) if isinstance(inner, bytes) else _parts_bytes(inner))
    size_bytes = SLOT_BYTES * len(item) + len(item.value) + len(item.key or b"")
    return size_bytes + len(item.headers or b"") if isinstance(item, LabelledItem) else size_bytes


def encode_items(items: Iterable[Item]) -> list[Any]:
    """Return items as they are packed: in one step for a whole queue, so no list is made for each of them."""
    return list(items)


def decode_items(encoded: Iterable[Any]) -> list[Item]:
    """Return the items of these plain values."""
    return [item if isinstance(item, bytes) else _decode_item(item) for item in encoded]


def _decode_item(parts: Sequence[Any]) -> Item:
    if isinstance(parts[0], bytes):
        return _decode_parts(parts)
    position, number, item, expires_ms = parts
    return PositionedItem(
        position, number, item if isinstance(item, bytes) else _decode_parts(item), expires_ms
    )


def _decode_parts(parts: Iterable[Any]) -> TrackedItem | LabelledItem:
    value, deliveries, key, *labels = parts
    return LabelledItem(value, deliveries, key, *labels) if labels else TrackedItem(value, deliveries, key)


class DelayedItem(NamedTuple):
    """An item that waits for its time. Its first two fields order it among others, and no two have the same.

    Attributes:
        number: counts as that of a loan or claim.
        returns: it came from a claim and returns to the head. Otherwise it joins the end of the line.
    """

    due_ms: int
    number: int
    is_redelivery: bool
    item: Item

    @property
    def stored_bytes(self) -> int:
        """What it takes of the store."""
        return 4 * SLOT_BYTES + stored_bytes((self.item,))


def decode_delayed(encoded: Iterable[Any]) -> list[DelayedItem]:
    """Return the delayed items of these plain values."""
    return [DelayedItem(*fields, *decode_items((item,))) for *fields, item in encoded]


class Loan:
    """Items that a session was sent and has not confirmed.

    `birth` names the queue's incarnation, `number` counts the loans, claims and delays of that queue.
    `position` is as for `with_positions`.
    """

    __slots__ = ("incarnation", "items", "kind", "number", "position", "queue", "size_bytes")

    def __init__(
        self,
        kind: Kind,
        queue: bytes,
        incarnation: int,
        number: int,
        items: list[Item],
        position: int | None = None,
    ) -> None:
        self.kind, self.position = kind, position
        self.queue = queue
        self.incarnation = incarnation
        self.number = number
        self.items = items
        self.size_bytes = (
            _LOAN_BYTES + len(queue) + stored_bytes(items) + (0 if position is None else SLOT_BYTES)
        )

    def __repr__(self) -> str:
        return f"<Loan {self.number} of {self.queue!r} birth={self.incarnation} items={len(self.items)}>"

    def fields(self) -> list[Any]:
        """Return the loan as plain values."""
        fields = [self.queue, self.incarnation, self.number, encode_items(self.items)]
        return fields if self.position is None else [*fields, self.position]


class Claim(Struct, eq=False):
    """An item with a session that works on it.

    Attributes:
        number: counts the loans, claims and delays of the queue.
        content: the item; its deliveries count this one, too.
        place: position, number and expiry of the item; None before version 3 of the cluster.
    """

    session: int
    sequence: int
    number: int
    content: TrackedItem | LabelledItem
    place: tuple[int, int, int] | None = None

    @classmethod
    def from_item(cls, session: int, sequence: int, number: int, item: Item, position: int | None) -> Claim:
        """Return the claim that begins with the next delivery of an item; `position` as for `with_positions`."""
        place = None if position is None else (position, 0, 0)
        if isinstance(item, PositionedItem):
            place, item = (item.position, item.number, item.expires_ms), item.item
        if isinstance(item, bytes):
            return cls(session, sequence, number, TrackedItem(item, 1, None), place)
        return cls(session, sequence, number, item._replace(deliveries=item.deliveries + 1), place)

    @property
    def deliveries(self) -> int:
        """How often the item was delivered, this time included."""
        return self.content.deliveries

    @property
    def headers(self) -> bytes | None:
        return self.content.headers if isinstance(self.content, LabelledItem) else None

    def item(self, deliveries: int) -> Item:
        """Return the item with its number of deliveries."""
        value, _, *others = self.content
        item = item_of(value, deliveries, *others)
        return (
            item if self.place is None else PositionedItem(self.place[0], self.place[1], item, self.place[2])
        )

    def dead_letter(self) -> Item:
        """Return the item as it goes to the dead letters: without its key."""
        priority = self.content.priority if isinstance(self.content, LabelledItem) else 0
        return item_of(self.content.value, priority=priority, headers=self.headers)

    @property
    def stored_bytes(self) -> int:
        """What the claim takes of the store: its fence and its fields."""
        return (5 if self.place is None else 9) * SLOT_BYTES + _parts_bytes(self.content)

    def fields(self) -> list[Any]:
        """Return the claim as plain values."""
        return [
            self.session,
            self.sequence,
            self.number,
            *self.content,
            *([self.place] if self.place else ()),
        ]

    @classmethod
    def decode(cls, fields: list[Any]) -> Claim:
        """Return the claim with these fields."""
        session, sequence, number, *content = fields
        place = tuple(content.pop()) if isinstance(content[-1], list | tuple) else None
        return cls(session, sequence, number, _decode_parts(content), place)
