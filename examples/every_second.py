"""Three workers run the same schedule and one crashes: each scheduled run is still enqueued once.

Prints:
    6 jobs, no duplicates
"""

from multiprocessing import get_context

from raftcoord import Client, Queue, Schedule


def work() -> None:
    """Keep the schedule active while this worker is alive."""
    Schedule("every second", into="every second", every="1s").run()


if __name__ == "__main__":
    client = Client()  # connects to your cluster, or starts a private one
    workers = [get_context("spawn").Process(target=work) for _ in range(3)]
    for worker in workers:
        worker.start()
    jobs = Queue("every second")
    due = [jobs.get()["due"] for _ in range(3)]
    workers[0].kill()
    due += [jobs.get()["due"] for _ in range(3)]
    print(len(set(due)), "jobs, no duplicates")
    for worker in workers:
        worker.kill()
        worker.join()
