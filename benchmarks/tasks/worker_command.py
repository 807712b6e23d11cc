"""`python -m benchmarks.tasks.worker_command`: one process of `raftcoord worker` beside `work` in a script.

Invariants:
  1. Both forms take turns on the same three replicas, each in a new process with the same no-op handler.
  2. A turn lasts from its first job to its last, so it excludes the start of the processes.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks import command_line
from benchmarks.harness import report
from benchmarks.harness.clusters import raftcoord_cluster
from benchmarks.harness.figures import Figure, Series
from raftcoord import Client, Queue

SECTION: Final = "worker-command"
# The title, the handler in `worker_app.py`, the concurrency, and the share of --jobs.
WORKLOADS: Final = {
    "one": ("worker command, one job at a time", "handle", 1, 0.05),
    "threads": ("worker command, 8 threads", "handle", 8, 0.2),
    "asyncio": ("worker command, 50 tasks", "handle_async", 50, 1.0),
}
_APP: Final = "benchmarks.tasks.worker_app"
_FILL_ITEMS: Final = 1000  # per call


def _take_turn(address: str, arguments: list[str], jobs: int) -> float:
    """Return the jobs per second."""
    with Client(address):
        queue: Queue[bytes] = Queue("jobs")
        for backlog in range(0, jobs, _FILL_ITEMS):
            queue.put_many([b"x" * 256] * min(_FILL_ITEMS, jobs - backlog))
        with subprocess.Popen(
            [sys.executable, "-m", *arguments],
            cwd=Path(__file__).parents[2],
            env={**os.environ, "RAFTCOORD_ADDRESS": address, "JOBS": str(jobs)},
            stdout=subprocess.PIPE,
        ) as process:
            try:
                assert process.stdout is not None
                duration_s = float(process.stdout.readline())
                queue.join(timeout="1m")
            finally:
                process.terminate()
    return (jobs - 1) / duration_s


def main(arguments: Sequence[str] | None = None) -> None:
    parser = command_line.make_parser(
        "benchmarks.tasks.worker_command", "Benchmark raftcoord worker beside Queue.work.", has_table=False
    )
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), help="workloads")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per contender")
    parser.add_argument("--jobs", type=int, default=100_000, help="jobs per round of the fastest workload")
    options, figures = command_line.parse(parser, arguments), []
    with raftcoord_cluster(options.data_dir) as cluster:
        for title, handler, concurrency, share in map(WORKLOADS.__getitem__, options.only):
            forms = (
                ["raftcoord", "worker", f"{_APP}:{handler}", "--queue=jobs", f"--concurrency={concurrency}"],
                [_APP, handler, str(concurrency)],
            )
            jobs = max(round(options.jobs * share), 2)
            rounds = [
                [_take_turn(cluster.address, form, jobs) for form in forms] for _ in range(options.rounds)
            ]
            command, direct = zip(*rounds, strict=True)
            others = {"work": Series(values=direct)}
            figures.append(Figure(name=title, unit="/s", section=SECTION, values=command, others=others))
            print(report.text(figures[-1:], "").strip(), flush=True)
    command_line.publish(figures, SECTION, options)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # unwind, and stop the replicas
    main()
