"""The demo driver: starts replicas and workers, kills the leader during each part, and prints the results.

Invariants:
  1. The leader is killed while a part is in progress, and at least one worker finishes afterwards. Otherwise
     the part fails.
  2. Each part starts with all three replicas running.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from multiprocessing import get_context
from multiprocessing.pool import AsyncResult, Pool
from typing import Final

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from raftcoord import Client, Queue, Variable
from raftcoord.demo.parts import PARTS, WORKERS, CheckResult, Part
from raftcoord.demo.probe import Probe
from raftcoord.demo.worker import Report, connect, work
from raftcoord.local.local_cluster import LocalCluster

PROGRESS_WAIT_S: Final = 60.0
PROGRESS_POLL_S: Final = 0.002
FINISH_WAIT_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class Verdict:
    """The outcome of a part. `failover_s` is the longest latency seen by a continuously writing client."""

    title: str
    finding: CheckResult
    killed: str
    failover_s: float


def run_demo() -> bool:
    """Run all parts, print their results, and return whether they all passed."""
    console = Console(highlight=False, soft_wrap=True)
    started = time.monotonic()
    verdicts = []
    with LocalCluster(replicas=3) as cluster:
        console.print(f"Started three replicas at {cluster.address}. Starting {WORKERS} worker processes.")
        console.print("Their jobs raise numbers to a power, increment a counter and drain a queue.\n")
        with (
            Client(cluster.address, name="director", session_ttl="5s", pause_max=0, token=""),
            get_context("spawn").Pool(WORKERS, connect, (cluster.address,)) as pool,
        ):
            for number, part in enumerate(PARTS, start=1):
                console.print(f"{number}/{len(PARTS)} {part.title} …")
                try:
                    verdicts.append(_run_part(cluster, pool, part))
                except Exception as error:  # a worker that failed cannot run the remaining parts
                    verdicts.append(
                        Verdict(part.title, CheckResult(False, repr(error)), "nobody", float("inf"))
                    )
                    break
    passed = all(verdict.finding.passed for verdict in verdicts)
    console.print()
    _print_verdicts(console, verdicts)
    text = "Nothing was lost, duplicated or stuck." if passed else "A part failed: see above."
    console.print(f"\n{text} ({time.monotonic() - started:.0f} s)")
    return passed


def _run_part(cluster: LocalCluster, pool: Pool, part: Part) -> Verdict:
    cluster.heal()
    part.set_up()
    ready, done = _counter("ready", part), _counter("done", part)
    ready.set(0)
    done.set(0)
    with Probe(cluster.address) as probe:
        # No worker gets two tasks, because all must be ready before any is released.
        pending = [pool.apply_async(work, (part.task, number)) for number in range(1, WORKERS + 1)]
        _wait_for_progress(WORKERS, lambda: int(ready.get(timeout=0)), pending)
        _release_workers(part, part.tokens_before_kill)
        progress = _wait_for_progress(
            part.kill_at, part.progress or (lambda: int(done.get(timeout=0))), pending
        )
        leader = cluster.leader()
        killed_at = time.monotonic()
        cluster.kill(leader)
        _release_workers(part, WORKERS - part.tokens_before_kill)
        reports = [future.get(FINISH_WAIT_S) for future in pending]
        failover_s = probe.longest_call_s(killed_at)
    finding = part.check([report.result for report in reports])
    in_the_middle = progress < part.total and max(report.finished_s for report in reports) > killed_at
    if not in_the_middle:
        finding = CheckResult(False, f"the leader was killed too late: {finding.text}")
    return Verdict(part.title, finding, f"replica {leader} at {progress:,} of {part.total:,}", failover_s)


def _release_workers(part: Part, count: int) -> None:
    if count:
        Queue(("gate", part.task.__name__)).put_many(list(range(count)))


def _counter(kind: str, part: Part) -> Variable:
    return Variable((kind, part.task.__name__))


def _wait_for_progress(goal: int, progress: Callable[[], int], pending: Sequence[AsyncResult[Report]]) -> int:
    """Poll until `progress()` reaches `goal`, and return its value.

    Raise TimeoutError or a worker's error.
    """
    deadline = time.monotonic() + PROGRESS_WAIT_S
    while (reached := progress()) < goal:
        for future in pending:
            if future.ready():
                future.get()
        if time.monotonic() > deadline:
            raise TimeoutError(f"the workers are stuck at {reached} of {goal}")
        time.sleep(PROGRESS_POLL_S)
    return reached


def _print_verdicts(console: Console, verdicts: Sequence[Verdict]) -> None:
    if not console.is_terminal:
        for verdict in verdicts:
            console.print("{} | {} | killed {} | failover {} | {}".format(*_cells(verdict)))
        return
    table = Table("part", "result", "killed", "failover", "verdict", show_lines=True)
    for verdict in verdicts:
        table.add_row(*_cells(verdict))
    console.print(table, soft_wrap=False)


def _cells(verdict: Verdict) -> tuple[str, str, str, str, str]:
    return (
        escape(verdict.title),
        escape(verdict.finding.text),
        verdict.killed,
        f"{verdict.failover_s * 1000:.0f} ms",
        "PASS" if verdict.finding.passed else "FAIL",
    )
