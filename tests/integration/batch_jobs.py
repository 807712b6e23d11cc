"""An application with batches of jobs, which runs on this release and on the previous one.

Usage: python batch_jobs.py serve|hold ADDRESS

Its processes append their events to the file `events` in the working directory, one JSON object per line.
"""

import json
import os
import sys
import threading
import time

from raftcoord import CallTimeout, Client, Queue, Variable, __version__

BATCH = 10
BACKLOG_MAX = 60


def record(event, **fields):
    with open("events", "ab", buffering=0) as file:
        file.write(json.dumps({"event": event, "release": __version__, **fields}).encode() + b"\n")


def record_delivery(event, claim):
    # An item with a time has an id. Reading a missing id would stop the worker.
    job_id = claim.id if getattr(claim, "enqueued_at", None) else None
    record(event, job=claim.value, id=job_id, deliveries=claim.deliveries)


def tasks():
    return Queue("tasks", retry_delay=0.01)


def is_set(name):
    return Variable(name).get(default=False)


def produce(worker):
    """Put batches until the stop, and stop the worker once all jobs have finished."""
    queue, number = tasks(), 0
    while not is_set("stop"):
        time.sleep(0.05)
        if queue.qsize() <= BACKLOG_MAX:
            jobs = [f"{__version__}/{number + offset}" for offset in range(BATCH)]
            queue.put_many(jobs, group=jobs[0] if number % (4 * BATCH) == 0 else None)
            record("put", jobs=jobs)
            number += BATCH
    queue.join()
    worker.stop_claims()


def fails(claim):
    return claim.value.endswith("3") and claim.deliveries == 1


def handle(claim):
    if fails(claim):
        record_delivery("failure", claim)
        raise ConnectionError("the endpoint is down")
    Variable("finished").add(1)  # a fenced write, if the job has a group
    record_delivery("ack", claim)


def process_batches():
    while not is_set("stop"):
        try:
            batch = tasks().claim_many(BATCH, timeout=0.5)
        except CallTimeout:
            continue
        with batch:
            for claim in batch:
                if fails(claim):
                    record_delivery("failure", claim)
                    claim.nack()
                else:
                    with claim:
                        handle(claim)


def serve():
    worker = tasks()
    threading.excepthook = lambda failure: (threading.__excepthook__(failure), os._exit(1))
    threads = [threading.Thread(target=produce, args=[worker]), threading.Thread(target=process_batches)]
    for thread in threads:
        thread.start()
    worker.work(handle, concurrency=4)
    for thread in threads:
        thread.join()


def hold():
    """Claim a batch, and hold it until the upgrade is finalized. Then fail one job and finish the others."""
    queue, jobs = Queue(f"held-{__version__}"), [f"{n} held by {__version__}." for n in range(BATCH)]
    queue.put_many(jobs)
    record("put", jobs=jobs)
    with queue.claim_many(BATCH) as batch:
        record("holding", jobs=[claim.value for claim in batch])
        while not is_set("finalized"):
            time.sleep(0.2)
        record_delivery("failure", batch[0])
        batch[0].nack(0)
        for claim in batch[1:]:
            with claim:
                handle(claim)
    queue.work(handle, timeout=0.5)


if __name__ == "__main__":
    with Client(sys.argv[2], session_ttl="5m", timeout="2m"):
        {"serve": serve, "hold": hold}[sys.argv[1]]()
