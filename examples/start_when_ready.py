"""A countdown latch: open the shop when all three services are ready.

Prints:
    still waiting for 2
    open
"""

from raftcoord import Client, Latch

SERVICES = ("database", "search", "mail")

client = Client()  # connects to your cluster, or starts a private one
ready = Latch(len(SERVICES), "services")
ready.count_down()  # the database is ready
if not ready.wait(timeout=0):
    print("still waiting for", ready.count())
ready.count_down()  # search is ready
ready.count_down()  # mail is ready
ready.wait()
print("open")
ready.delete()
