"""Pages of the items that wait in a queue, in the order in which they will be taken.

Invariants:
  1. A page takes a few milliseconds, however many items there are: other clients wait so long.
  2. Pages that each begin after the place of the one before have every item once that stood in line all the
     time, whatever comes and goes. So have they every item that was delayed all the time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, TypeAlias

from raftcoord.objects.queue.items import Item, LabelledItem, PositionedItem, TrackedItem, without_position
from raftcoord.objects.queue.operations import PRIORITY_MAX, Items, ListedItem, Place
from raftcoord.objects.queue.queue import Queue

PAGE_BYTES_MAX: Final = 1024 * 1024  # a page ends with the item that passes this
_DELAYED: Final = -1  # as a priority

_PageEntry: TypeAlias = "tuple[Place, Item, int | None]"  # where it is, the item, when it is due


def list_page(
    queue: Queue, operation: Items, ago_ms: Callable[[int], int | None]
) -> tuple[Place | None, list[ListedItem]]:
    """Return the answer to `Items`.

    Args:
        ago_ms: tells how long ago a time was.
    """
    after = operation.after
    if after is not None and after.birth != queue.incarnation:
        return None, []  # what was listed before is gone

    def in_ms(time_ms: int | None) -> int | None:
        return None if time_ms is None else max(0, -(ago_ms(time_ms) or 0))

    items: list[ListedItem] = []
    size_bytes, last = 0, after
    for cursor, item, due_ms in _iter_entries(queue, operation):
        if len(items) >= operation.count_max or size_bytes > PAGE_BYTES_MAX:
            return last, items
        expires_ms = item.expires_ms or None if isinstance(item, PositionedItem) else None
        items.append(_to_listed_item(item, in_ms(due_ms), in_ms(expires_ms)))
        size_bytes += len(items[-1].value) + len(items[-1].headers or b"")
        last = cursor
    return None, items


def _iter_entries(queue: Queue, operation: Items) -> Iterator[_PageEntry]:
    """Yield more items than the page may have, if there are so many."""
    after = operation.after
    priority = PRIORITY_MAX if after is None else after.priority
    if not operation.delayed:
        sort_key = None if after is None else (after.position, after.number)
        for item_priority, (position, number), item in queue.items.items_after(
            priority, sort_key, operation.count_max + 1
        ):
            yield Place(queue.incarnation, item_priority, position, number), item, None
    if queue.delayed:
        start = (after.position, after.number + 1) if after is not None and priority == _DELAYED else ()
        for due_ms, number, _, item in queue.delayed.values_from(start):
            yield Place(queue.incarnation, _DELAYED, due_ms, number), item, due_ms


def _to_listed_item(item: Item, due_in_ms: int | None, expires_in_ms: int | None) -> ListedItem:
    item, times = without_position(item), (due_in_ms, expires_in_ms)
    if isinstance(item, bytes):
        return ListedItem(item, 0, None, None, 0, *times)
    if isinstance(item, TrackedItem):
        return ListedItem(item.value, 0, None, item.key, item.deliveries, *times)
    assert isinstance(item, LabelledItem)
    return ListedItem(item.value, item.priority, item.headers, item.key, item.deliveries, *times)
