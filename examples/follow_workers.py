"""Watch a key prefix: when a worker crashes, its ephemeral variable is deleted.

Prints:
    workers/ada is busy
    workers/ada is gone
"""

import time
from multiprocessing import get_context

from raftcoord import UNSET, Client, Variable


def work() -> None:
    """Publish this worker's status, and wait to be killed."""
    client = Client(session_ttl="1s", set_as_default=False)
    Variable("workers/ada", client).set("busy", ephemeral=True)
    time.sleep(60)


if __name__ == "__main__":
    client = Client()  # connects to your cluster, or starts a private one
    worker = get_context("spawn").Process(target=work)
    worker.start()
    for change in client.watch("workers/"):
        if change.value is UNSET:
            print(change.name, "is gone")
            break
        print(change.name, "is", change.value)
        worker.kill()
    worker.join()
