"""Celery on raftcoord: a worker and the leader are killed, and each task gets done all the same.

It needs `pip install ".[celery]"`. It starts three replicas and two workers of its own.

Prints:
    two workers make 40 thumbnails
    a worker is killed, with the tasks that it had
    the leader is killed
    all 40 thumbnails are there
"""

import os
import subprocess
import sys
import time
from pathlib import Path

from celery import Celery, group

import raftcoord.celery

app = Celery("celery_crash", broker="raftcoord://", backend="raftcoord://")  # at RAFTCOORD_ADDRESS
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
if __name__ != "__main__":  # in the workers: so you need not wait for 10 s after a crash
    app.conf.broker_transport_options = {"session_ttl": "3s"}


def make_thumbnail(number: int) -> str:
    time.sleep(0.1)
    return f"{number}.png"


thumbnail = app.task(make_thumbnail, name="thumbnail")


def start_worker(name: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "celery", "-q", "-A", "celery_crash", "worker", "-P", "solo", "-n", name]
    return subprocess.Popen(command, cwd=Path(__file__).parent, stderr=subprocess.DEVNULL)


def main() -> None:
    with raftcoord.LocalCluster() as cluster:
        os.environ["RAFTCOORD_ADDRESS"] = cluster.address
        workers = [start_worker("first"), start_worker("second")]
        try:
            while len(app.control.ping(timeout=0.5, limit=2)) < 2:
                pass
            print("two workers make 40 thumbnails", flush=True)
            results = group(thumbnail.s(number) for number in range(40)).delay()
            results[5].get()
            workers[0].kill()
            print("a worker is killed, with the tasks that it had", flush=True)
            cluster.kill(cluster.leader())
            print("the leader is killed", flush=True)
            print(f"all {len(set(results.get()))} thumbnails are there")
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()
            app.backend.client.close()


if __name__ == "__main__":
    main()
