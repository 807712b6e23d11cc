"""Delete variables by prefix. The deletion is not atomic, but rerunning it after a crash finishes the job.

Prints:
    a crash left 2 of 3
    0 are left
"""

import os
from multiprocessing import get_context

from raftcoord import Client, Variable, get_client


def clean_up(*, crashes: bool) -> None:
    """Delete the variables under the prefix. From a shell: `raftcoord rm --prefix old-project/`."""
    for info in get_client().names("old-project/", kind="variable"):
        Variable(info.name).delete()
        if crashes:
            os._exit(1)


if __name__ == "__main__":
    client = Client()  # connects to your cluster, or starts a private one
    for number in range(3):
        Variable(f"old-project/{number}").set(number)
    crashing = get_context("spawn").Process(target=clean_up, kwargs={"crashes": True})
    crashing.start()
    crashing.join()
    print("a crash left", len(list(client.names("old-project/"))), "of 3")
    clean_up(crashes=False)
    print(len(list(client.names("old-project/"))), "are left")
