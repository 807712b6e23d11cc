"""Lost updates: ten tasks increment a shared counter, first without a lock and then with one.

    python examples/dask_lock.py --kill-leader

A read-modify-write is not atomic, so without a lock concurrent tasks overwrite each other's updates. With the
lock, the ten tasks write the values 2 to 11.
"""

import time
from collections.abc import Callable

from dask_setup import Halfway, main, nothing
from distributed import Client

from raftcoord.dask import Lock, Variable

Work = Callable[[int], object]


def work(_: int) -> None:
    """Simulate work between reading the counter and writing it back."""
    time.sleep(0.05)


def add_without_lock(number: int, work: Work = work) -> int:
    """Add one to the counter, and return what was written."""
    counter = Variable("counter")
    value: int = counter.get() + 1
    work(number)
    counter.set(value)
    return value


def add_under_lock(number: int, work: Work = work) -> int:
    """Add one to the counter while holding the lock."""
    with Lock("counter"):
        return add_without_lock(number, work)


def values_without_lock(client: Client, halfway: Halfway = nothing, work: Work = work) -> list[int]:
    """Return the values that ten tasks wrote, followed by the final counter."""
    counter = Variable("counter")
    counter.set(1)
    values: list[int] = client.gather(client.map(add_without_lock, range(5), work=work, pure=False))
    halfway()
    values += client.gather(client.map(add_without_lock, range(5, 10), work=work, pure=False))
    return [*values, counter.get()]


def values_under_lock(client: Client, halfway: Halfway = nothing, work: Work = work) -> list[int]:
    """Like `values_without_lock`, but with the lock. Five tasks are submitted while it is held here."""
    counter = Variable("counter")
    counter.set(1)
    values: list[int] = client.gather(client.map(add_under_lock, range(5), work=work, pure=False))
    with Lock("counter"):
        tasks = client.map(add_under_lock, range(5, 10), work=work, pure=False)
        halfway()
    values += client.gather(tasks)
    return [*values, counter.get()]


def show(client: Client, halfway: Halfway) -> None:
    *values, last = values_without_lock(client)
    print("without a lock:", sorted(values), "and the counter is", last)
    *values, last = values_under_lock(client, halfway)
    print("under the lock:", sorted(values), "and the counter is", last)


if __name__ == "__main__":
    main(show, __doc__)
