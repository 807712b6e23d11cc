"""A priority queue: an urgent job keeps its priority when it is requeued after a worker crash.

Prints:
    a worker crashed with password
    ['password', 'newsletter 1', 'newsletter 2']
"""

import os
import time
from multiprocessing import get_context

from raftcoord import Client, Queue


def crash() -> None:
    """Claim the first job, and crash."""
    claim = Queue("mails", client=Client(session_ttl="1s", set_as_default=False)).claim()
    with claim:
        print("a worker crashed with", claim.value, flush=True)
        os._exit(1)


if __name__ == "__main__":
    client = Client()  # connects to your cluster, or starts a private one
    mails = Queue("mails")
    mails.put_many(["newsletter 1", "newsletter 2"])
    mails.put("password", priority=5)
    worker = get_context("spawn").Process(target=crash)
    worker.start()
    worker.join()
    while mails.qsize() < 3:  # wait for the worker's session to expire
        time.sleep(0.1)
    print(mails.get(batch=True))
