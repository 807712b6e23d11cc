"""Black-box check of queue groups, from what producers and consumers saw.

An item is certainly *in progress* from the return of its first delivery until the start of the last call that
received it or ended its claim, because it was unfinished when that call took effect.

Checked invariants:
  1. At most `group_limit` items of a group are in progress. A lowered limit takes no item back, so the
     highest limit that any client has requested so far counts.
  2. While that limit is 1, an item is not delivered before an earlier item of its group and priority has
     finished, even if the earlier item is retried or snoozed. A delayed item is earlier than no other,
     because it joins its group when it is due.

A requeued dead letter or a rescheduled item joins its group again, so the check of a queue ends with the
first such call. The reference model checks the rest.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import permutations

from raftcoord.testing.world.violation import Violation
from simulator.records import Record, group_by_name, succeeded

_REJOINS = frozenset({"requeue_dead", "reschedule"})
_DELIVERIES = frozenset({"claim", "claim_many", "prefetch", "job"})
_ENDINGS = frozenset({"ack", "nack", "snooze", "reject"})
_KINDS = _REJOINS | _DELIVERIES | {"put_grouped", "group_limit"} | _ENDINGS


@dataclass(frozen=True)
class GroupedItems:
    """The argument of a put with a group. Iterating yields the values, as for other puts."""

    values: list[str]
    group: str
    priority: int = 0
    is_delayed: bool = False

    def __iter__(self) -> Iterator[str]:
        return iter(self.values)


@dataclass(eq=False)
class _Item:
    value: str
    put: Record
    position: int  # in its put
    delivered_at: float = math.inf
    unfinished_at: float = -math.inf

    def precedes(self, other: _Item) -> bool:
        """Whether the other item of its group must wait for this item."""
        if self.put is other.put:
            return self.position < other.position
        is_comparable = self.put.argument.priority == other.put.argument.priority
        is_earlier = succeeded(self.put) and self.put.return_at < other.put.call_at
        return is_comparable and is_earlier and not self.put.argument.is_delayed


def check_groups(records: list[Record]) -> None:
    """Check the history of every queue. Raises Violation."""
    for name, own in group_by_name(records, _KINDS):
        groups: dict[str, list[_Item]] = {}
        for item in _delivered_items(own):
            groups.setdefault(item.put.argument.group, []).append(item)
        changes = [record for record in own if record.kind == "group_limit"]
        for group, items in groups.items():
            _check_group(f"queue {name}, group {group}", items, changes)


def _delivered_items(records: list[Record]) -> list[_Item]:
    puts = (record for record in records if record.kind == "put_grouped")
    items = {value: _Item(value, put, n) for put in puts for n, value in enumerate(put.argument)}
    until = min((record.call_at for record in records if record.kind in _REJOINS), default=math.inf)
    for record in records:
        if succeeded(record) and record.return_at < until:
            for item in filter(None, map(items.get, _values_of(record))):
                item.unfinished_at = max(item.unfinished_at, record.call_at)
                if record.kind in _DELIVERIES:
                    item.delivered_at = min(item.delivered_at, record.return_at)
    return [item for item in items.values() if item.delivered_at < math.inf]


def _values_of(record: Record) -> Iterable[str]:
    """Return the items that a successful call shows to have been unfinished."""
    if record.kind in ("claim", "claim_many"):
        return list(record.result[:1] if record.kind == "claim" else record.result)
    if record.kind in _DELIVERIES:
        return [record.result]
    return [record.argument] if record.kind in _ENDINGS else []


def _check_group(what: str, items: list[_Item], changes: list[Record]) -> None:
    def limit_at(time: float) -> float:
        return max((change.argument or math.inf for change in changes if change.call_at <= time), default=1)

    for item in items:
        at = item.delivered_at
        others = [
            one.value for one in items if one is not item and one.delivered_at <= at < one.unfinished_at
        ]
        if len(others) >= limit_at(at):
            raise Violation(
                "group limit", f"{what}: {item.value!r} was delivered at {at:.4f} beside {others}"
            )
    for first, second in permutations(items, 2):
        at = second.delivered_at
        if first.precedes(second) and at < first.unfinished_at and limit_at(at) == 1:
            raise Violation("group order", f"{what}: {second.value!r} overtook {first.value!r} at {at:.4f}")
