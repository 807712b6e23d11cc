"""Collect errors through a queue: tasks report failures instead of raising them.

    python examples/dask_error_queue.py --kill-leader

Every other task gets a string instead of a number.
"""

from dask_setup import Halfway, main, nothing
from distributed import Client

from raftcoord.dask import Queue


def power(x: int, y: int | str) -> int | None:
    """Raise x to y, or report why that cannot be done."""
    try:
        return int(x**y)  # type: ignore[operator]
    except TypeError as error:
        Queue("errors").put(f"{x} ** {y!r} failed: {error}")
        return None


def failures(client: Client, halfway: Halfway = nothing) -> tuple[list[int | None], list[str]]:
    """Return the results of ten tasks, and the error messages of the failed tasks."""
    exponents: list[int | str] = [3, "3"] * 5
    results: list[int | None] = client.gather(client.map(power, range(1, 6), exponents[:5], pure=False))
    halfway()
    results += client.gather(client.map(power, range(6, 11), exponents[5:], pure=False))
    messages: list[str] = Queue("errors").get(batch=True)
    return results, sorted(messages, key=lambda message: int(message.split()[0]))


def show(client: Client, halfway: Halfway) -> None:
    results, messages = failures(client, halfway)
    print("results:", results)
    print(*messages, sep="\n")


if __name__ == "__main__":
    main(show, __doc__)
