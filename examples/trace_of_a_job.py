"""Propagate a trace context in queue headers, which survive redelivery after a worker crash.

With OpenTelemetry, `propagate.inject(headers)` fills the headers, and `propagate.extract(claim.headers)`
reads them.

Prints:
    a worker crashed
    photo belongs to 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01
"""

import os
from multiprocessing import get_context

from raftcoord import Client, Queue


def crash() -> None:
    """Claim the job, and crash."""
    with Queue("photos", client=Client(session_ttl="1s", set_as_default=False)).claim():
        print("a worker crashed", flush=True)
        os._exit(1)


if __name__ == "__main__":
    client = Client()  # connects to your cluster, or starts a private one
    headers = {"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"}
    Queue("photos").put("photo", headers=headers)
    worker = get_context("spawn").Process(target=crash)
    worker.start()
    worker.join()
    with Queue("photos").claim() as claim:
        print(claim.value, "belongs to", claim.headers["traceparent"])
