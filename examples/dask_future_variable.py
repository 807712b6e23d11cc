"""Share a large array: the variable holds a Future, and the data stays on the Dask workers.

    python examples/dask_future_variable.py --kill-leader

Only the Future's key is stored in raftcoord. Dask keeps the array as long as the variable holds the Future,
even after the client that scattered it has exited.
"""

import numpy as np
from dask_setup import Halfway, main, nothing
from distributed import Client

from raftcoord.dask import Variable


def doubled(index: int) -> int:
    """Return one element of the array, doubled."""
    array = Variable("array").get().result()
    return int(2 * array[index])


def all_doubled(client: Client, halfway: Halfway = nothing) -> list[int]:
    """Scatter the array 1…10 and let ten tasks read it."""
    variable = Variable("array")
    variable.set(client.scatter(np.arange(1, 11)))
    results: list[int] = client.gather(client.map(doubled, range(5), pure=False))
    halfway()
    results += client.gather(client.map(doubled, range(5, 10), pure=False))
    variable.delete()
    return results


def show(client: Client, halfway: Halfway) -> None:
    print("twice the array:", all_doubled(client, halfway))


if __name__ == "__main__":
    main(show, __doc__)
