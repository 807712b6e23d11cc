"""An application with grouped jobs, which runs on this release and on the previous one.

Usage: python tenant_jobs.py serve|crash|repair ADDRESS

Its processes append their events to the file `events` in the working directory, one JSON object per line.
"""

import json
import os
import sys
import threading
import time

from raftcoord import Client, Queue, UnsupportedVersion, Variable, __version__

DELIVERIES_MAX = 3
GROUPS = 4  # for each producer
BACKLOG_MAX = 40


def record(event, **fields):
    with open("events", "ab", buffering=0) as file:
        file.write(json.dumps({"event": event, "release": __version__, **fields}).encode() + b"\n")


def delivery_of(claim):
    return {"job": claim.value, "group": claim.group, "fence": claim.fence, "deliveries": claim.deliveries}


def hooks():
    return Queue("hooks", retry_delay=0.01, deliveries_max=DELIVERIES_MAX, dead_letter="failed-hooks")


def is_stopped():
    return Variable("stop").get(default=False)


def produce(worker):
    """Put jobs until the stop, and stop the worker once all jobs have finished."""
    queue, number = hooks(), 0
    while not is_stopped():
        if queue.qsize() > BACKLOG_MAX:
            time.sleep(0.01)
            continue
        job, group = f"{__version__}/{number}", f"{__version__}/{number % GROUPS}"
        assert queue.put(job, group=group, **({"key": job, "once_for": "1h"} if number % 3 else {}))
        record("put", job=job, group=group)
        number += 1
    queue.join()
    worker.stop_claims()


def watch():
    """Read everything that a dashboard would, and record each failure cause once."""
    queue, causes = hooks(), set()
    while not is_stopped():
        queue.status()
        queue.groups()
        claimed = [claim.item for claim in queue.claimed()]
        for item in [*queue.items(), *claimed, *Queue("failed-hooks").items()]:
            if (failure := item.last_failure) and failure.cause not in causes:
                causes.add(failure.cause)
                record("listed", cause=failure.cause, text=str(failure))
        time.sleep(0.2)


snoozed = set()


def handle(claim):
    number, delivery, outcome = int(claim.value.partition("/")[2]), delivery_of(claim), "ack"
    if number % 17 == 5 or (number % 5 == 1 and claim.deliveries == 1):
        record("failure", **delivery)
        raise ConnectionError("the endpoint is down")
    try:
        if number % 5 < 2 and claim.value not in snoozed:
            claim.snooze(0.02)
            snoozed.add(claim.value)
            outcome = "snooze"
        elif number % 7 == 3:
            claim.reject("the endpoint is gone")
            outcome = "reject"
    except UnsupportedVersion as error:
        record("refused", text=str(error))
    record(outcome, **delivery)


def serve():
    worker = hooks()
    threading.excepthook = lambda failure: (threading.__excepthook__(failure), os._exit(1))
    threads = [threading.Thread(target=produce, args=[worker]), threading.Thread(target=watch)]
    for thread in threads:
        thread.start()
    worker.work(handle, concurrency=3)
    for thread in threads:
        thread.join()


def crash():
    record("crash", **delivery_of(hooks().claim()))
    os._exit(0)


def repair():
    """Requeue the dead letters, and finish them."""
    queue = hooks()
    queue.requeue_dead_letters()
    queue.work(lambda claim: record("repaired", job=claim.value, cause=claim.last_failure.cause), timeout=1)


if __name__ == "__main__":
    role = {"serve": serve, "crash": crash, "repair": repair}[sys.argv[1]]
    with Client(sys.argv[2], session_ttl="2s" if role is crash else "5m", timeout="2m"):
        role()
