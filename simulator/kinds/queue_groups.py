"""The queue model's rules for groups: which items get a slot, and which are parked.

A parked item whose group has a free slot is a *leftover*. Leftovers arise when `group_limit` is raised, and
when a batch has used up its budget of admissions. A timer admits them, and so does running out of ready
items.
"""

from collections.abc import Sequence

from raftcoord.objects.queue.operations import GroupStep, SkipJobStep, SkipStep
from simulator.kinds.queue_records import Item, Queue
from simulator.model import limits
from simulator.model.store import Model


def _has_free_slot(queue: Queue, group: str | None) -> bool:
    return not 0 < queue.options.get("group_limit", 1) <= queue.slots[group]


def _leftover_of(queue: Queue, group: str | None) -> Item | None:
    """Return the oldest of a group's leftovers with the highest priority, or None."""
    parked = [item for item in queue.parked if item.group == group] if _has_free_slot(queue, group) else []
    return max(parked, key=lambda item: item.priority, default=None)


def _next_leftover(queue: Queue) -> Item | None:
    """Return a leftover of the group that uses the fewest slots, or None. Ties go to the first name."""
    groups = [(queue.slots[item.group], item.group) for item in queue.parked]
    return _leftover_of(queue, min(groups)[1]) if groups else None


def item_to_skip(queue: Queue, claimed: list[Item], step: SkipStep | SkipJobStep) -> Item | None:
    """Return the item that `SkipItem` takes, or None. `claimed` has the claimed items, oldest claim first."""
    holders = [item for item in queue.listed + claimed if item.has_slot and is_in_group(item, step)]
    if isinstance(step, SkipJobStep):
        return next((item for item in holders if item.job and item.job.has_id(step.job_id)), None)
    if step.item is not None:
        return next((item for item in holders if step.item in (item.blocker_id, item.place)), None)
    troubled = [item for item in holders if item.has_snoozed or item.deliveries > (item in claimed)]
    return next(iter(troubled + [item for item in holders if item in claimed]), None)


def is_in_group(item: Item, step: GroupStep) -> bool:
    """Whether an item belongs to the step's group, even if it is delayed or a dead letter."""
    return item.group is not None and item.group.encode() == step.group


class Groups:
    """Gives out the slots of all queues.

    Attributes:
        admitted: how many parked items the current batch has made ready.
    """

    def __init__(self, store: Model) -> None:
        self._store = store
        self.admitted = 0

    def join(self, queue: Queue, item: Item) -> None:
        """Append an item at the tail, or park it if it needs a slot and gets none."""
        if item.group is None or item.has_slot or item.has_left_group:
            queue.append(item)
        elif _has_free_slot(queue, item.group) and not _leftover_of(queue, item.group):
            self._give_slot(queue, item)
        else:
            item.place = None
            queue.parked.append(item)

    def take(self, queue: Queue, count: int) -> list[Item]:
        """Remove and return the first `count` ready items. They keep their slots."""
        items, queue.items[:count] = queue.items[:count], []
        if not queue.items:
            self._admit_leftovers(queue, limits.ADMITTED_PER_BATCH_MAX)
        return items

    def free_slots(self, queue: Queue, items: Sequence[Item]) -> None:
        """Pass the slot of each item on to the next item of its group."""
        batch_max = max(self.admitted + 1, limits.ADMITTED_PER_BATCH_MAX)
        for item in items:
            if item.has_slot:
                item.has_slot = False
                queue.slots[item.group] -= 1
                if self.admitted < batch_max and (successor := _leftover_of(queue, item.group)):
                    self._admit(queue, successor)
        if items and not queue.items:
            self._admit_leftovers(queue, 0)
        self.admit_later(queue, 1)

    def admit_later(self, queue: Queue, delay_ms: int) -> None:
        """Start the timer if there are leftovers, unless it is running."""
        if queue.admit_ms is None and _next_leftover(queue):
            queue.admit_ms = self._store.now_ms + delay_ms

    def on_timer(self, queue: Queue) -> None:
        queue.admit_ms = None
        self._admit_leftovers(queue, limits.LEFTOVERS_PER_BATCH_MAX)
        self.admit_later(queue, 1)

    def _admit_leftovers(self, queue: Queue, batch_max: int) -> None:
        """Admit one leftover, and more until the batch has admitted `batch_max` items."""
        batch_max = max(self.admitted + 1, batch_max)
        while self.admitted < batch_max and (item := _next_leftover(queue)):
            self._admit(queue, item)

    def _admit(self, queue: Queue, item: Item) -> None:
        self.admitted += 1
        queue.parked.remove(item)
        self._give_slot(queue, item)

    @staticmethod
    def _give_slot(queue: Queue, item: Item) -> None:
        item.has_slot = True
        queue.slots[item.group] += 1
        queue.append(item)
