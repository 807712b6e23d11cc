"""A per-user rate limit of three calls per minute, shared by all servers and unaffected by a crash.

Prints:
    a server crashed after 2 calls by anna
    anna: [True, False]
    ben: [True]
"""

import os
from multiprocessing import get_context
from uuid import uuid4

from raftcoord import Client, RateLimit


def is_allowed(user: str) -> bool:
    """Take a permit for the user if one is available."""
    return RateLimit(("calls", user), 3, per="1m").acquire(timeout=0)


def crash(namespace: str) -> None:
    """Serve two calls, and crash."""
    with Client(namespace=namespace):
        calls = [is_allowed("anna"), is_allowed("anna")]
        print("a server crashed after", sum(calls), "calls by anna", flush=True)
        os._exit(1)


if __name__ == "__main__":
    namespace = f"run-{uuid4()}"  # so that every run starts with full token buckets
    client = Client(namespace=namespace)  # connects to your cluster, or starts a private one
    server = get_context("spawn").Process(target=crash, args=(namespace,))
    server.start()
    server.join()
    print("anna:", [is_allowed("anna") for _ in range(2)])
    print("ben:", [is_allowed("ben")])
