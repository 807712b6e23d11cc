"""Resume a subscription after a restart by saving its offset.

Prints:
    anna logs in
    (the reader restarts)
    anna pays
    anna logs out
"""

from raftcoord import Client, Pub, Sub, Variable

client = Client()  # connects to your cluster, or starts a private one
log = Pub("audit", retention_age="30d")
position = Variable("position of the reader")


def read(count: int) -> None:
    """Process messages from the saved offset. Each call stands for one run of the reader."""
    reader = Sub("audit", from_offset=position.get())
    for _ in range(count):
        print(reader.get())
        position.set(reader.offset)  # the offset of the next message


log.delete()  # reset state from an earlier run
position.set(log.put("anna logs in"))
log.put_many(["anna pays", "anna logs out"])
read(1)
print("(the reader restarts)")
read(2)
