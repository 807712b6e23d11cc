"""A per-user rate limit of three calls per minute, shared by all servers and unaffected by a crash.

On a shared cluster, wait a minute between runs so that the token bucket refills.

Prints:
    a server crashed after 2 calls by anna
    anna: [True, False]
    ben: [True]
"""

import os
from multiprocessing import get_context

from raftcoord import Client, RateLimit, Variable


def is_allowed(user: str) -> bool:
    """Take a permit for the user if one is available."""
    return RateLimit(("calls", user), 3, per="1m").acquire(timeout=0)


def crash() -> None:
    """Serve two calls, and crash."""
    calls = [is_allowed("anna"), is_allowed("anna")]
    print("a server crashed after", sum(calls), "calls by anna", flush=True)
    os._exit(1)


if __name__ == "__main__":
    client = Client()  # connects to your cluster, or starts a private one
    for user in ("anna", "ben"):
        Variable(("calls", user)).delete()
    server = get_context("spawn").Process(target=crash)
    server.start()
    server.join()
    print("anna:", [is_allowed("anna") for _ in range(2)])
    print("ben:", [is_allowed("ben")])
