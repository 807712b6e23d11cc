"""Wait with `Queue.join` until all jobs are done, including a job whose worker crashed.

Prints:
    a worker crashed
    all 3 jobs are done
"""

import os
from multiprocessing import get_context

from raftcoord import Client, Queue, Variable


def work(*, crashes: bool) -> None:
    """Process jobs until the process is killed."""
    client = Client(session_ttl="1s", set_as_default=False)
    for claim in Queue("jobs to wait for", client=client).claims():
        with claim:
            if crashes:
                print("a worker crashed", flush=True)
                os._exit(1)
            Variable("jobs done", client).add()


if __name__ == "__main__":
    client = Client()  # connects to your cluster, or starts a private one
    Variable("jobs done").delete()  # reset state from an earlier run
    jobs = Queue("jobs to wait for")
    jobs.put_many(["a", "b", "c"])
    crashing, worker = (
        get_context("spawn").Process(target=work, kwargs={"crashes": crashes}) for crashes in (True, False)
    )
    crashing.start()
    crashing.join()
    worker.start()
    jobs.join()
    print("all", Variable("jobs done").get(), "jobs are done")
    worker.kill()
    worker.join()
