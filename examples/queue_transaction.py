"""Move items between queues in a transaction: a worker crashes, but no item is lost or duplicated.

Prints:
    a worker crashed with cat
    ready: ['CAT', 'DOG', 'EEL']
"""

import os
from multiprocessing import get_context

from raftcoord import Claim, Client, Queue, Transaction


def pass_on(client: Client, claim: Claim, picture: str) -> None:
    """Atomically acknowledge the item and enqueue its result."""

    def change(transaction: Transaction) -> None:
        transaction.ack(claim)
        transaction.put(Queue("pictures"), picture)

    client.transact(change)


def work(*, crashes: bool) -> None:
    """Turn each name into a picture for the next stage."""
    client = Client(session_ttl="1s")  # a claimed item is requeued 1 s after a crash
    for claim in Queue("names").claims(timeout=5):
        with claim:
            picture = claim.value.upper()
            if crashes:
                print("a worker crashed with", claim.value, flush=True)
                os._exit(1)
            pass_on(client, claim, picture)


if __name__ == "__main__":
    client = Client()  # connects to your cluster, or starts a private one
    Queue("names").put_many(["cat", "dog", "eel"])
    crashing = get_context("spawn").Process(target=work, kwargs={"crashes": True})
    crashing.start()
    crashing.join()
    work(crashes=False)
    print("ready:", sorted(Queue("pictures").get(batch=True)))
