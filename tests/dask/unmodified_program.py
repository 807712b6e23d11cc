"""A Dask program that never imports raftcoord: the tutorial's jobs, then a lock held through restarts.

    python unmodified_program.py SCHEDULER

The tutorial's modules, written for Dask, must be importable. A line of output asks the test for a fault, and
the program goes on when it reads a line.
"""

import json
import sys
import time

import dask_drain_queue
import dask_error_queue
import dask_future_variable
import dask_lock
import dask_variable
from distributed import Client, Event, Lock, Queue, Variable


def ask(fault):
    print(fault, flush=True)
    sys.stdin.readline()


def look():
    return (
        Variable("counter").get(0),
        Queue("jobs").qsize(),
        Event("go").is_set(),
        Lock("file").acquire(timeout=0),
    )


def main():
    with Client(sys.argv[1], timeout=300) as client:
        import dask_pubsub  # Dask has removed `Pub` and `Sub`; the redirection restores them

        jobs = {
            "powers": dask_variable.powers,
            "doubled": dask_future_variable.all_doubled,
            "failures": dask_error_queue.failures,
            "counted": lambda *arguments: dask_lock.values_under_lock(*arguments, int),
            "drained": dask_drain_queue.drained_under_lock,
            "received": dask_pubsub.received,
        }
        results = {name: job(client, lambda: ask("kill leader")) for name, job in jobs.items()}
        client.submit(lambda: Queue("jobs").put("a")).result()
        Event("go").set()
        results["after"] = []
        with Lock("file"):
            for stop in ("SIGTERM", "SIGKILL"):
                monitor, previous = Queue("jobs"), client.scheduler_info()["id"]
                monitor.qsize(), monitor.close()
                ask(f"{stop} scheduler")
                while client.status != "running" or client.scheduler_info()["id"] == previous:
                    time.sleep(0.01)
                results["after"] += [client.submit(look, pure=False).result(), look()]
    print(json.dumps(results))


if __name__ == "__main__":
    main()
