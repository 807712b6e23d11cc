"""A read-write lock on a price list: many concurrent readers, or one writer.

Prints:
    two readers at once: 2
    new price: 5
"""

from raftcoord import Client, RWLock

client = Client()  # connects to your cluster, or starts a private one
first, second, writer = RWLock("prices"), RWLock("prices"), RWLock("prices")
with first.read(), second.read():
    print("two readers at once:", first.status().readers)
with writer.write():  # waits for all readers to release the lock
    print("new price:", 5)
