"""Pub/sub: two subscriber tasks each receive all ten messages in order.

    python examples/dask_pubsub.py --kill-leader

Dask removed `Pub` and `Sub` in release 2025.4. raftcoord's topics are replicated, so a replica crash
neither drops nor duplicates messages.
"""

from dask_setup import Halfway, main, nothing
from distributed import Client

from raftcoord.dask import Pub, Queue, Sub

MESSAGES = 10
SUBSCRIBERS = 2


def listen(number: int) -> list[str]:
    """Subscribe, signal readiness, and return the next ten messages."""
    subscription = Sub("news")
    Queue("subscribed").put(number)
    return [subscription.get() for _ in range(MESSAGES)]


def received(client: Client, halfway: Halfway = nothing) -> list[list[str]]:
    """Publish ten messages; return what each subscriber got."""
    tasks = client.map(listen, range(SUBSCRIBERS), pure=False)
    subscribed = Queue("subscribed")
    for _ in tasks:
        subscribed.get()
    topic = Pub("news")
    for number in range(MESSAGES // 2):
        topic.put(f"message {number}")
    halfway()
    for number in range(MESSAGES // 2, MESSAGES):
        topic.put(f"message {number}")
    messages: list[list[str]] = client.gather(tasks)
    return messages


def show(client: Client, halfway: Halfway) -> None:
    for number, messages in enumerate(received(client, halfway)):
        print(f"subscriber {number}:", messages)


if __name__ == "__main__":
    main(show, __doc__)
