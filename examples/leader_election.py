"""Leader election: the leader crashes and a standby takes over.

Prints:
    anna leads
    anna crashes
    ben leads
"""

import os
from multiprocessing import get_context

from raftcoord import Client, Election


def program(name: str, *, crashes: bool) -> None:
    """In production, this runs on a separate machine."""
    client = Client(session_ttl="1s", set_as_default=False)  # a standby takes over 1 s after a crash
    with Election("writer", value=name, client=client) as election:
        print(election.leader(), "leads", flush=True)
        if crashes:
            print(name, "crashes", flush=True)
            os._exit(1)


if __name__ == "__main__":
    Client()  # connects to your cluster, or starts a private one
    anna = get_context("spawn").Process(target=program, args=("anna",), kwargs={"crashes": True})
    anna.start()
    anna.join()
    program("ben", crashes=False)
