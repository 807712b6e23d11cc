"""Four tasks drain a queue of 100 numbers, first without a lock and then with one.

    python examples/dask_drain_queue.py --kill-leader

`get` is atomic, so tasks that read until a sentinel need no lock. Checking `qsize` before `get` does need a
lock, because another task could take the last item between the two calls.
"""

from dask_setup import Halfway, main, nothing
from distributed import Client

from raftcoord.dask import Lock, Queue

ITEMS = 100
TASKS = 4
END = "end"


def take_until_end(_: int) -> list[int]:
    """Take items until the sentinel arrives."""
    queue = Queue("numbers")
    taken: list[int] = []
    while (item := queue.get()) != END:
        taken.append(item)
    return taken


def take_while_there_are_some(_: int) -> list[int]:
    """Take items until the queue is empty, one task at a time."""
    queue, lock = Queue("numbers"), Lock("numbers")
    taken: list[int] = []
    while True:
        with lock:
            if queue.qsize() == 0:
                return taken
            taken.append(queue.get())


def drained_without_lock(client: Client, halfway: Halfway = nothing) -> list[list[int]]:
    """Return each task's items. The tasks are already running while the items are enqueued."""
    queue = Queue("numbers")
    tasks = client.map(take_until_end, range(TASKS), pure=False)
    for number in range(ITEMS // 2):
        queue.put(number)
    halfway()
    for number in range(ITEMS // 2, ITEMS):
        queue.put(number)
    for _ in tasks:
        queue.put(END)
    shares: list[list[int]] = client.gather(tasks)
    return shares


def drained_under_lock(client: Client, halfway: Halfway = nothing) -> list[list[int]]:
    """Return each task's items, using a lock that is held here until all tasks are submitted."""
    queue = Queue("numbers")
    for number in range(ITEMS):
        queue.put(number)
    with Lock("numbers"):
        tasks = client.map(take_while_there_are_some, range(TASKS), pure=False)
        halfway()
    shares: list[list[int]] = client.gather(tasks)
    return shares


def show(client: Client, halfway: Halfway) -> None:
    for title, shares in (
        ("without a lock", drained_without_lock(client)),
        ("under the lock", drained_under_lock(client, halfway)),
    ):
        every_one = sorted(item for share in shares for item in share) == list(range(ITEMS))
        sizes = " + ".join(str(len(share)) for share in shares)
        print(f"{title}: {sizes} items, {'each item once' if every_one else 'NOT each item once'}")


if __name__ == "__main__":
    main(show, __doc__)
