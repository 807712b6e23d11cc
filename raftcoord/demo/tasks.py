"""The workers' tasks: ordinary functions that use the public synchronous API.

Each takes its worker's number, from 1 to 10, and returns a result.
"""

import time
from typing import Any

from raftcoord import Lock, Queue, Variable

WORK_S = 0.02  # simulated work between a read and the following write
END_OF_ITEMS = "end"


def power(x: int) -> int:
    """Raise x to the power of the shared variable y."""
    y: int = Variable("y").get()
    return int(x**y)


def power_of_text(x: int) -> int | None:
    """Compute x ** 5, but use the string "5" for odd x and report the TypeError through a queue."""
    y: Any = "5" if x % 2 else 5
    try:
        return int(x**y)
    except TypeError as error:
        Queue("failures").put("{} ** {} Failed : {}".format(x, y, error))  # noqa: UP032 - the shape users know
        return None


def increment_without_lock(_: int) -> int:
    """Increment with a racy read-modify-write, so concurrent workers lose updates."""
    counter = Variable("counter")
    value: int = counter.get() + 1
    time.sleep(WORK_S)
    counter.set(value)
    return value


def increment_under_lock(_: int) -> int:
    """Increment with a read-modify-write that a lock protects."""
    with Lock("counter-lock"):
        return increment_without_lock(_)


def add(_: int) -> int:
    """Increment atomically in the store, which needs no lock."""
    return int(Variable("counter").add(1))


def drain(_: int) -> list[int]:
    """Consume items until the end marker, and return them."""
    queue, taken = Queue("items"), []
    while (item := queue.get()) != END_OF_ITEMS:
        taken.append(item)
    return taken
