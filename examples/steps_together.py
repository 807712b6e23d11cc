"""A barrier keeps the parts of a simulation in lockstep.

Prints:
    step 0 is complete: 3 parts
    step 1 is complete: 3 parts
"""

import threading

from raftcoord import Barrier, Client, Variable

PARTS = 3
STEPS = 2


def part() -> None:
    """In production, this runs on a separate machine."""
    for step in range(STEPS):
        done = Variable(("parts done", step)).add()  # the work
        Barrier(PARTS, "step").wait()
        if done == PARTS:  # one of them reports
            print("step", step, "is complete:", Variable(("parts done", step)).get(), "parts")
        Barrier(PARTS, "report").wait()


client = Client()  # connects to your cluster, or starts a private one
for step in range(STEPS):
    Variable(("parts done", step)).delete()
threads = [threading.Thread(target=part) for _ in range(PARTS)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
