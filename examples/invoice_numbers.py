"""Generate unique invoice numbers across servers.

`add` is atomic. If a replica crashes and the response is lost, the client retries, and the increment takes
effect only once.

Prints:
    1001 1002 1003
    1004 to 1013
"""

from raftcoord import Client, Variable

client = Client()  # connects to your cluster, or starts a private one
numbers = Variable("invoices")
numbers.set(1000)
print(numbers.add(), numbers.add(), numbers.add())

last = numbers.add(10)  # reserve a block of ten in one call
print(last - 9, "to", last)
