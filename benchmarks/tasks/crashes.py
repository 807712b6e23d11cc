"""Celery crash test: injects faults while tasks are running.

First, `outages.py` runs every kind of workflow through outages from 1 s to beyond the session TTL. Then,
under load, this module kills workers, beats and the leader, pauses the leader, takes the whole cluster down,
and fills the store.

Each task records its run in a file. At the end of `python -m benchmarks.tasks.crashes`, every task whose
`delay()` returned must have run, every chord must have run its callback, and every scheduled run must have
its task. Otherwise the exit code is 1.
"""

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
from kombu.exceptions import OperationalError

from benchmarks.tasks import outages
from benchmarks.tasks.app import TICK_S, make_app
from benchmarks.tasks.brokers import Broker, Program, raftcoord_broker
from raftcoord import Client, Queue, Schedule, StoreFull, Variable
from raftcoord.brokers.quota import using_reserve
from raftcoord.local.local_cluster import LocalCluster

WORKERS: Final = (
    ("--pool=prefork", "--concurrency=2"),
    ("--pool=prefork", "--concurrency=2", "--max-tasks-per-child=5"),  # often has a fresh pool process
    ("--pool=threads", "--concurrency=4"),
)
BEATS: Final = 2
WORK_S: Final = 0.05
MEMBERS: Final = 5  # tasks per chord
SETTLES_S_MAX: Final = 120
VICTIMS: Final = ("worker", "pool process", "leader", "beat")
FAULTS: Final = (*VICTIMS, "paused leader", "outage", "full store")
STORE_BYTES_MAX: Final = 64 * 2**20
LIMITS: Final = {"store_bytes_max": STORE_BYTES_MAX}  # the server settings that `run` requires
BALLAST_BYTES: Final = 1_000_000  # per variable


class Plan(NamedTuple):
    """The length and intensity of a run.

    Attributes:
        pause_s: the mean time between two faults.
        per_s: the number of tasks, chains and chords published per second.
        session_ttl_s: the workers' session TTL. A pause, outage or full store lasts from 1 s to two TTLs.
    """

    faults: int
    pause_s: float
    per_s: float
    session_ttl_s: float = 10
    seed: int = 0


class TaskRun(NamedTuple):
    """One completed execution of a task."""

    task_id: str
    what: str
    due: str
    time_s: float


def read_task_runs(file: Path) -> list[TaskRun]:
    """Return the executions recorded in `file`."""
    lines = (line.split() for line in file.read_text().splitlines(keepends=True) if line.endswith("\n"))
    return [TaskRun(task_id, what, due, float(time_s)) for task_id, what, due, time_s in lines]


def find_anomalies(notes: list[TaskRun], expected: dict[str, str]) -> list[str]:
    """Return a message for each lost or incorrect task, and for each skipped or duplicated scheduled run.

    Args:
        expected: the value that each task must have recorded, by task id.
    """
    noted = defaultdict(set)
    for note in notes:
        noted[note.task_id].add(note.what)
    faults = [
        f"task {task_id} recorded {sorted(noted[task_id])}, expected {what}"
        for task_id, what in expected.items()
        if noted[task_id] != {what}
    ]
    turns = {
        (datetime.fromisoformat(one.due).timestamp(), one.task_id) for one in notes if one.what == "tick"
    }
    for (before_s, _), (after_s, _) in itertools.pairwise(sorted(turns)):
        if after_s - before_s != TICK_S:
            faults.append(f"the scheduled run at {before_s} is followed by a run at {after_s}")
    if not turns or not any(note.what == "often" for note in notes):
        faults.append("a beat entry never ran")
    return faults


def publish(app: Any, per_s: float, end: threading.Event, expected: dict[str, str]) -> None:
    """Publish plain, delayed and retried tasks, chains and chords until `end` is set."""
    for number in itertools.count():
        with contextlib.suppress(OperationalError, ConnectionError):  # not accepted, so it need not run
            task_id, what = _publish_one(app.tasks["note"], number)
            expected[task_id] = str(what)
        if end.wait(1 / per_s):
            return


def _publish_one(note: Any, number: int) -> tuple[str, int]:
    """Publish a task, chain or chord. Return the id of its last task, and the value that it must record."""
    if number % 20 == 0:
        numbers = range(number, number + MEMBERS)
        return chord([note.s(member, WORK_S) for member in numbers])(note.s()).id, sum(numbers)
    if number % 20 == 10:
        return chain(note.s(number, WORK_S), note.s(), note.s())().id, number
    if number % 5 == 2:
        return note.delay(number, WORK_S, retries=2).id, number
    return note.apply_async((number, WORK_S), countdown=3 if number % 5 == 1 else None).id, number


def disrupt(fault: str, duration_s: float, rng: random.Random, cluster: LocalCluster) -> None:
    """Pause the leader, take all replicas down or fill the store, and undo that after `duration_s`."""
    if fault == "full store":
        with Client(cluster.address, set_as_default=False) as client:
            _keep_store_full(client, duration_s, exhausts_reserve=rng.random() < 0.5)
        return
    if fault == "paused leader":
        cluster.pause(cluster.leader())
    else:
        outages.take_down(cluster, is_pause=rng.random() < 0.5)
    time.sleep(duration_s)
    cluster.heal()


def _keep_store_full(client: Client, duration_s: float, *, exhausts_reserve: bool) -> None:
    ballast: list[Variable[bytes]] = []

    def fill() -> None:
        with contextlib.suppress(StoreFull):
            for _ in range(2 * STORE_BYTES_MAX // BALLAST_BYTES):
                ballast.append(Variable(f"ballast/{len(ballast)}", client=client))
                ballast[-1].set(bytes(BALLAST_BYTES))
            raise RuntimeError(f"the store does not fill up: start the cluster with limits={LIMITS}")

    with using_reserve() if exhausts_reserve else contextlib.nullcontext():
        fill()
    time.sleep(duration_s)
    for variable in ballast:
        variable.delete()


def kill_and_restart(
    victim: str, rng: random.Random, cluster: LocalCluster, workers: list[Program], beats: list[Program]
) -> None:
    """Kill one process of the given kind. Restart it, except for a pool process, which Celery replaces."""
    if victim == "leader":
        cluster.kill(leader := cluster.leader())
        cluster.restart(leader)
    elif victim == "pool process":
        children = [child for worker in workers for child in psutil.Process(worker.process.pid).children()]
        with contextlib.suppress(IndexError, psutil.NoSuchProcess):
            rng.choice(children).kill()
    else:
        program = rng.choice(workers if victim == "worker" else beats)
        program.kill()
        program.start()


def run(broker: Broker, folder: Path, plan: Plan) -> list[str]:
    """Run the load while injecting faults, print a summary, and return the anomalies."""
    assert broker.cluster is not None
    notes = folder / "notes"
    end = threading.Event()
    expected: dict[str, str] = {}
    notes.touch()
    with contextlib.ExitStack() as stack:

        def start(name: str, *arguments: str) -> Program:
            environment = {"NOTES": str(notes), "SESSION_TTL_S": str(plan.session_ttl_s)}
            program = Program(broker, folder / f"{name}.log", *arguments, **environment)
            return stack.enter_context(contextlib.closing(program))

        workers = [
            start(f"worker-{n}", "worker", *options, f"--hostname=w{n}") for n, options in enumerate(WORKERS)
        ]
        beats = [start(f"beat-{n}", "beat") for n in range(BEATS)]
        app = stack.enter_context(make_app(broker.url))
        app.set_current()
        publishing = stack.enter_context(ThreadPoolExecutor(1)).submit(
            publish, app, plan.per_s, end, expected
        )
        stack.callback(end.set)
        _wait_for_beat(notes)
        began_s = time.monotonic()
        injected = _inject_faults(plan, broker.cluster.local, workers, beats)
        minutes = (time.monotonic() - began_s) / 60
        end.set()
        publishing.result()
        for beat in beats:
            beat.kill()
        client = stack.enter_context(contextlib.closing(app.backend.client))
        Schedule("beat/measured/tick", client=client).stop()
        # until no task is queued, delayed or claimed
        Queue[Any]("queues/celery", client=client).join(SETTLES_S_MAX)
    found = read_task_runs(notes)
    again = len(found) - len({note.task_id for note in found})
    print(
        f"faults in {minutes:.1f} minutes:",
        ", ".join(f"{fault} {count} times" for fault, count in injected.items()),
    )
    print(
        f"published {len(expected):,} tasks, chains and chords; {again} of {len(found):,} runs were "
        "duplicates"
    )
    return find_anomalies(found, expected)


def _inject_faults(
    plan: Plan, cluster: LocalCluster, workers: list[Program], beats: list[Program]
) -> Counter[str]:
    """Inject each kind of fault in turn, and return the counts. Raises if a worker exits by itself."""
    rng, injected = random.Random(plan.seed), Counter[str]()
    for fault in itertools.islice(itertools.cycle(FAULTS), plan.faults):
        time.sleep(rng.uniform(0, 2 * plan.pause_s))
        if fault in VICTIMS:
            kill_and_restart(fault, rng, cluster, workers, beats)
        else:
            disrupt(fault, rng.uniform(1, 2 * plan.session_ttl_s), rng, cluster)
        injected[fault] += 1
        for worker in [worker for worker in workers if worker.process.poll() is not None]:
            # With any broker, Celery exits if a pool process is killed while the worker is still starting.
            if not worker.last_log_line().endswith("Could not start worker processes"):
                raise RuntimeError(f"a worker has exited; the last fault was: {fault}")
            worker.kill()
            worker.start()
    return injected


def _wait_for_beat(notes: Path) -> None:
    """Wait until both beat entries have run, which shows that beats and workers are up."""
    end_s = time.monotonic() + SETTLES_S_MAX
    while {"tick", "often"} - {note.what for note in read_task_runs(notes)} and time.monotonic() < end_s:
        time.sleep(0.2)


def _sweep_outages(broker: Broker, folder: Path, seed: int) -> list[str]:
    """Run the outage sweep, print a line per outage, and return the anomalies."""
    assert broker.cluster is not None
    anomalies: list[str] = []
    for outage in outages.sweep(random.Random(seed)):
        anomalies += (found := outages.run(broker.cluster.local, folder, outage))
        print(f"{outage}: {len(found)} anomalies", flush=True)
    return anomalies


def main() -> None:
    """Run the crash test, and exit with 1 if it finds an anomaly."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=10, help="of faults under load, after the sweep")
    parser.add_argument("--pause", type=float, default=2, help="mean seconds between faults")
    parser.add_argument("--rate", type=float, default=20, help="tasks, chains and chords per second")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    arguments = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="celery-crashes-"))
    print(f"seed {arguments.seed}; the logs are in {folder}", flush=True)
    plan = Plan(0, arguments.pause, arguments.rate, seed=arguments.seed)
    mean_s = plan.pause_s + plan.session_ttl_s * (1 - len(VICTIMS) / len(FAULTS))  # per fault
    with raftcoord_broker(folder, limits=LIMITS) as broker:
        faults = _sweep_outages(broker, folder, arguments.seed)
        faults += run(broker, folder, plan._replace(faults=round(arguments.minutes * 60 / mean_s)))
    print(*faults[:20], f"{len(faults)} anomalies" if faults else "no task was lost or stuck", sep="\n")
    sys.exit(bool(faults))


if __name__ == "__main__":
    main()
