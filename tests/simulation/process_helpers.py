"""Processes on simulated time, for testing parts of the simulator in isolation."""

from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from raftcoord.testing.world.process import Process, SimClock
from raftcoord.testing.world.scheduler import Scheduler, seeded_rng

START_S = 100.0  # a new process's clock reading

_T = TypeVar("_T")


def new_process(
    scheduler: Scheduler,
    name: str = "p",
    *,
    rate: float = 1.0,
    seed: int = 1,
    after_iteration: Callable[[], None] | None = None,
) -> Process:
    """Return an idle process."""
    return Process(
        scheduler,
        name=name,
        number=1,
        clock=SimClock(scheduler, start_s=START_S, rate=rate),
        rng=seeded_rng(seed, name),
        after_iteration=after_iteration,
    )


def pass_time(scheduler: Scheduler, for_s: float) -> None:
    """Advance simulated time. Raises Violation if an invariant fails meanwhile."""
    scheduler.run(scheduler.now + for_s)


def finish(process: Process, work: Coroutine[Any, Any, _T], within_s: float = 60.0) -> _T:
    """Run a coroutine to completion in a process, and return its result or raise its exception."""
    task = process.spawn(work)
    process.scheduler.run(process.scheduler.now + within_s, task.done)
    assert task.done(), f"not done after {within_s} s"
    return task.result()
