"""A maintenance switch: clear an event to pause all workers.

Prints:
    working
    pausing
    working
"""

from raftcoord import Client, Event

client = Client()  # connects to your cluster, or starts a private one
running = Event("workers may run")


def step() -> None:
    """Run one iteration of a worker's loop."""
    if not running.wait(timeout=0):
        print("pausing")
        running.set()  # in production, the operator does this after the maintenance
        running.wait()
    print("working")


running.set()
step()
running.clear()
step()
