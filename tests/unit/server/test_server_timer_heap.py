"""The lazy timer heap behind session expiry and idle timeouts."""

from dataclasses import dataclass

from raftcoord.server.timer_heap import REVISIT_S, TimerHeap
from tests.support.autojump_loop import LoopClock, jumping_loop, let_pass


@dataclass(slots=True)
class Item:
    name: str
    deadline: float | None


class Watch:
    """A timer heap, and a record of which items expired and when."""

    def __init__(self) -> None:
        self.clock = LoopClock()
        self.reported: list[tuple[str, float]] = []
        self.deadlines: TimerHeap[Item] = TimerHeap(self.clock, lambda item: item.deadline, self._due)
        self.start = self.clock.now()

    def _due(self, items: list[Item]) -> None:
        self.reported += [(item.name, self.clock.now() - self.start) for item in items]

    def add(self, name: str, after_s: float) -> Item:
        item = Item(name, self.clock.now() + after_s)
        self.deadlines.add(item)
        return item


async def test_timer_heap_fires_in_deadline_order_and_never_early() -> None:
    watch = Watch()
    for name, after_s in (("late", 3.0), ("early", 1.0), ("middle", 2.0)):
        watch.add(name, after_s)
    await let_pass(10)
    assert [name for name, _ in watch.reported] == ["early", "middle", "late"]
    assert all(at >= due for (_, at), due in zip(watch.reported, (1.0, 2.0, 3.0), strict=True))


async def test_timer_heap_honors_extended_deadline() -> None:
    watch = Watch()
    item = watch.add("renewed", 1.0)
    for _ in range(5):
        await let_pass(0.8)
        item.deadline = watch.clock.now() + 1.0
    assert watch.reported == []
    await let_pass(2)
    assert [name for name, _ in watch.reported] == ["renewed"]
    assert watch.reported[0][1] >= 5.0


async def test_timer_heap_drops_cancelled_item_before_its_deadline() -> None:
    watch = Watch()
    item = watch.add("forgotten", 3600.0)
    item.deadline = None
    await let_pass(REVISIT_S + 1)
    assert "items=0 timer=off" in repr(watch.deadlines)
    assert watch.reported == []


async def test_timer_heap_keeps_far_deadline_across_revisits() -> None:
    watch = Watch()
    watch.add("far", 10 * REVISIT_S)
    await let_pass(9 * REVISIT_S)
    assert watch.reported == []
    await let_pass(2 * REVISIT_S)
    assert [name for name, _ in watch.reported] == ["far"]


async def test_timer_heap_lets_pending_reads_renew_items_after_stall() -> None:
    """A slow disk blocks the event loop, and uvloop runs overdue timers before it reads pending data."""
    watch = Watch()
    renewed, silent = watch.add("renewed", 10.0), watch.add("silent", 10.0)
    for _ in range(5):
        jumping_loop().stall(12.0)
        await let_pass(0)
        await let_pass(0)  # the timer has fired
        renewed.deadline = watch.clock.now() + 10.0
    assert [name for name, _ in watch.reported] == [silent.name]
    await let_pass(11)
    assert [name for name, _ in watch.reported] == [silent.name, renewed.name]


async def test_timer_heap_clear_suppresses_overdue_items() -> None:
    watch = Watch()
    watch.add("gone", 1.0)
    jumping_loop().stall(60.0)
    await let_pass(0)
    await let_pass(0)
    watch.deadlines.clear()
    watch.add("late", 20.0)
    watch.add("early", 1.0)
    await let_pass(2)
    assert [name for name, _ in watch.reported] == ["early"]


async def test_timer_heap_fires_overdue_items_promptly_after_system_suspend() -> None:
    watch = Watch()
    watch.add("late", 20.0)
    watch.clock.suspended_s = 60.0  # timers stop during a suspend, but the clock does not
    watch.add("early", 0.5)
    await let_pass(2)
    assert [name for name, _ in watch.reported] == ["late", "early"]
