"""Force-release a lock: its holder crashed with a one-hour session TTL, so an operator ends the session.

Prints:
    night shift crashed with the lock
    the lock is free
"""

import os
from multiprocessing import get_context

from raftcoord import Admin, Client, Lock


def crash() -> None:
    """Acquire the lock, and crash."""
    client = Client(name="night shift", session_ttl="1h", set_as_default=False)
    Lock("deployment", client=client).acquire()
    os._exit(1)


if __name__ == "__main__":
    client = Client()  # connects to your cluster, or starts a private one
    program = get_context("spawn").Process(target=crash)
    program.start()
    program.join()
    for info in client.names(kind="lock"):
        if info.name == "deployment":
            for holder in info.holders:
                print(holder.name, "crashed with the lock")
                Admin(client.address).end_session(holder.session_id)
    with Lock("deployment"):
        print("the lock is free")
