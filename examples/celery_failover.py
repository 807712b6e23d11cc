"""Celery on raftcoord: every task completes although a worker and the Raft leader are killed.

Requires `pip install ".[celery]"`. Starts its own three replicas and two workers.

Prints:
    two workers are rendering 40 thumbnails
    killed a worker with unfinished tasks
    killed the leader
    all 40 thumbnails are done
"""

import os
import subprocess
import sys
import time
from pathlib import Path

from celery import Celery, group

import raftcoord.celery

app = Celery("celery_failover", broker="raftcoord://", backend="raftcoord://")  # at RAFTCOORD_ADDRESS
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
if __name__ != "__main__":  # in the workers: detect a crash in 3 s instead of the default 10 s
    app.conf.broker_transport_options = {"session_ttl": "3s"}


def make_thumbnail(number: int) -> str:
    time.sleep(0.1)
    return f"{number}.png"


thumbnail = app.task(make_thumbnail, name="thumbnail")


def start_worker(name: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "celery", "-q", "-A", app.main, "worker", "-P", "solo", "-n", name]
    return subprocess.Popen(command, cwd=Path(__file__).parent, stderr=subprocess.DEVNULL)


def main() -> None:
    with raftcoord.LocalCluster() as cluster:
        os.environ["RAFTCOORD_ADDRESS"] = cluster.address
        workers = [start_worker("first"), start_worker("second")]
        try:
            while len(app.control.ping(timeout=0.5, limit=2)) < 2:
                pass
            print("two workers are rendering 40 thumbnails", flush=True)
            results = group(thumbnail.s(number) for number in range(40)).delay()
            results[5].get()
            workers[0].kill()
            print("killed a worker with unfinished tasks", flush=True)
            cluster.kill(cluster.leader())
            print("killed the leader", flush=True)
            print(f"all {len(set(results.get()))} thumbnails are done")
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()
            app.backend.client.close()


if __name__ == "__main__":
    main()
