"""`python -m benchmarks.tasks.crashes`: workers, beats and the leader are killed while tasks flow.

Tasks note in a file that they ran. At the end, each task whose `delay()` had returned must be there, each
chord must have its callback, and each due time of the cluster's schedule its task. It exits with 1 otherwise.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import random
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
from celery import chain, chord

from benchmarks.tasks.app import TICK_S, make_app
from benchmarks.tasks.brokers import Broker, Program, raftcoord_broker
from raftcoord import Queue, Schedule
from raftcoord.local.local_cluster import LocalCluster

WORKERS: Final = (("prefork", 2), ("prefork", 2), ("threads", 4))
BEATS: Final = 2
WORK_S: Final = 0.05
MEMBERS: Final = 5  # of a chord
SETTLES_S_MAX: Final = 120
VICTIMS: Final = ("worker", "process of a pool", "leader", "beat")


class Plan(NamedTuple):
    """How long and how hard a run is.

    Attributes:
        pause_s: between two crashes, on average.
        per_s: how many tasks, chains and chords are sent.
    """

    kills: int
    pause_s: float
    per_s: float
    session_ttl_s: float = 10
    seed: int = 0


class TaskRun(NamedTuple):
    """One run of a task that came to its end."""

    task_id: str
    what: str
    due: str
    time_s: float


def read_task_runs(file: Path) -> list[TaskRun]:
    """Return what the tasks have noted."""
    lines = (line.split() for line in file.read_text().splitlines(keepends=True) if line.endswith("\n"))
    return [TaskRun(task_id, what, due, float(time_s)) for task_id, what, due, time_s in lines]


def find_anomalies(notes: list[TaskRun], expected: dict[str, str]) -> list[str]:
    """Return what is lost or wrong.

    Args:
        expected: by task id, what the task must have noted.
    """
    noted = defaultdict(set)
    for note in notes:
        noted[note.task_id].add(note.what)
    faults = [
        f"task {task_id} noted {sorted(noted[task_id])}, and not {what}"
        for task_id, what in expected.items()
        if noted[task_id] != {what}
    ]
    turns = {
        (datetime.fromisoformat(one.due).timestamp(), one.task_id) for one in notes if one.what == "tick"
    }
    for (before_s, _), (after_s, _) in itertools.pairwise(sorted(turns)):
        if after_s - before_s != TICK_S:
            faults.append(f"after the turn at {before_s}, the next one with another id is that of {after_s}")
    if not turns or not any(note.what == "often" for note in notes):
        faults.append("an entry of beat never ran")
    return faults


def publish(app: Any, per_s: float, end: threading.Event, expected: dict[str, str]) -> None:
    """Send plain and delayed tasks, chains and chords, until the end."""
    note = app.tasks["note"]
    for number in itertools.count():
        if number % 20 == 0:
            result = chord([note.s(number + member, WORK_S) for member in range(MEMBERS)])(note.s())
            expected[result.id] = str(sum(range(number, number + MEMBERS)))
        elif number % 20 == 10:
            expected[chain(note.s(number, WORK_S), note.s(), note.s())().id] = str(number)
        else:
            countdown = 3 if number % 5 == 1 else None
            expected[note.apply_async((number, WORK_S), countdown=countdown).id] = str(number)
        if end.wait(1 / per_s):
            return


def kill_and_restart(
    victim: str, rng: random.Random, cluster: LocalCluster, workers: list[Program], beats: list[Program]
) -> None:
    """Kill something, and start it again."""
    if victim == "leader":
        cluster.kill(leader := cluster.leader())
        cluster.restart(leader)
    elif victim == "process of a pool":
        children = [child for worker in workers for child in psutil.Process(worker.process.pid).children()]
        with contextlib.suppress(IndexError, psutil.NoSuchProcess):
            rng.choice(children).kill()
    else:
        program = rng.choice(workers if victim == "worker" else beats)
        program.kill()
        program.start()


def run(broker: Broker, folder: Path, plan: Plan) -> list[str]:
    """Run the load amid crashes, and print what happened; return the faults."""
    assert broker.cluster is not None
    notes, rng, end = folder / "notes", random.Random(plan.seed), threading.Event()
    expected: dict[str, str] = {}
    notes.touch()
    with contextlib.ExitStack() as stack:

        def start(name: str, *arguments: str) -> Program:
            environment = {"NOTES": str(notes), "SESSION_TTL_S": str(plan.session_ttl_s)}
            program = Program(broker, folder / f"{name}.log", *arguments, **environment)
            return stack.enter_context(contextlib.closing(program))

        workers = [
            start(f"worker-{n}", "worker", f"--pool={pool}", f"--concurrency={size}", f"--hostname=w{n}")
            for n, (pool, size) in enumerate(WORKERS)
        ]
        beats = [start(f"beat-{n}", "beat") for n in range(BEATS)]
        app = stack.enter_context(make_app(broker.url))
        app.set_current()
        publishing = stack.enter_context(ThreadPoolExecutor(1)).submit(
            publish, app, plan.per_s, end, expected
        )
        stack.callback(end.set)
        _wait_for_beat(notes)
        began_s, kills = time.monotonic(), Counter[str]()
        for victim in itertools.islice(itertools.cycle(VICTIMS), plan.kills):
            time.sleep(rng.uniform(0, 2 * plan.pause_s))
            kill_and_restart(victim, rng, broker.cluster.local, workers, beats)
            kills[victim] += 1
        minutes = (time.monotonic() - began_s) / 60
        end.set()
        publishing.result()
        for beat in beats:
            beat.kill()
        client = stack.enter_context(contextlib.closing(app.backend.client))
        Schedule("beat/measured/tick", client=client).stop()
        Queue[Any]("queues/celery", client=client).join(SETTLES_S_MAX)  # nothing waits, is delayed or claimed
    found = read_task_runs(notes)
    again = len(found) - len({note.task_id for note in found})
    print(
        f"killed in {minutes:.1f} minutes:",
        ", ".join(f"{victim} {count} times" for victim, count in kills.items()),
    )
    print(
        f"{len(expected):,} tasks, chains and chords were sent; of {len(found):,} runs, {again} were repeats"
    )
    return find_anomalies(found, expected)


def _wait_for_beat(notes: Path) -> None:
    """Wait until both entries have run: then beats and workers have started."""
    end_s = time.monotonic() + SETTLES_S_MAX
    while {"tick", "often"} - {note.what for note in read_task_runs(notes)} and time.monotonic() < end_s:
        time.sleep(0.2)


def main() -> None:
    """Run as the command line says."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--pause", type=float, default=2, help="mean seconds between two crashes")
    parser.add_argument("--rate", type=float, default=20, help="tasks, chains and chords a second")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    arguments = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="celery-crashes-"))
    print(f"seed {arguments.seed}; the logs are in {folder}", flush=True)
    with raftcoord_broker(folder) as broker:
        kills = round(arguments.minutes * 60 / arguments.pause)
        faults = run(broker, folder, Plan(kills, arguments.pause, arguments.rate, seed=arguments.seed))
    print(*faults[:20], f"{len(faults)} faults" if faults else "nothing is lost or stuck", sep="\n")
    sys.exit(bool(faults))


if __name__ == "__main__":
    main()
