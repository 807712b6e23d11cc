"""The outage sweep of the crash test: Celery tasks and Dramatiq actors end while the whole cluster is down.

Each outage gets a new Celery worker. Half of its pool processes have not used the cluster when the outage
begins, and the others have. A caller waits for every workflow from before the outage, so a failure is an
anomaly even if a redelivery replaces it with a success.
"""

import contextlib
import functools
import random
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

import dramatiq
from dramatiq.middleware import CurrentMessage, GroupCallbacks, Pipelines, Retries
from dramatiq.results import ResultFailure, Results

import raftcoord.dramatiq
from benchmarks.tasks import outage_app
from benchmarks.tasks.brokers import Broker, Program
from benchmarks.tasks.outage_app import DONE, OUTAGE_FILE, wait_for_outage
from raftcoord.local.local_cluster import LocalCluster

STARTS_S_MAX: Final = 120
SETTLES_S_MAX: Final = 60  # after the outage
CALLER_TTL_S: Final = 60  # no worker has this session TTL, so the caller gets a client of its own

# By workflow name: a function that waits up to the given seconds for the outcome, which must be `DONE`.
Callers: TypeAlias = dict[str, Callable[[float], object]]


class Outage(NamedTuple):
    """One outage, and the settings of the workers that live through it.

    Attributes:
        is_pause: whether the replicas are paused. Otherwise they are killed.
        timeout_s: replaces every timeout of the workers, and disables Celery's retries. 0 keeps the defaults.
    """

    duration_s: float
    is_pause: bool
    session_ttl_s: float = 10
    timeout_s: float = 0
    pool: str = "prefork"


def sweep(rng: random.Random) -> list[Outage]:
    """Return outages from 1 s to twice the default session TTL, and one that only the session outlasts."""
    durations_s = [1, *(rng.uniform(*bounds) for bounds in ((2, 4), (4.5, 7), (7, 10), (10, 20)))]
    outages = [Outage(round(duration_s, 1), is_pause=rng.random() < 0.5) for duration_s in durations_s]
    return [*outages, Outage(6, is_pause=rng.random() < 0.5, session_ttl_s=300, timeout_s=1)]


def take_down(cluster: LocalCluster, *, is_pause: bool) -> None:
    """Pause or kill every replica."""
    for index in range(cluster.replicas):
        (cluster.pause if is_pause else cluster.kill)(index)


def run(cluster: LocalCluster, folder: Path, outage: Outage) -> list[str]:
    """Run every workflow through one outage, and return the anomalies."""
    files = Path(tempfile.mkdtemp(prefix="outage-", dir=folder))
    url = f"raftcoord://{cluster.address}/{uuid.uuid4().hex}"
    with (
        _celery_workflows(url, files, outage) as celery_callers,
        _dramatiq_workflows(f"{url}-dramatiq", files, outage) as dramatiq_callers,
        ThreadPoolExecutor(len(callers := celery_callers | dramatiq_callers)) as threads,
    ):
        try:
            _wait_until_started(files, callers)
            timeout_s = outage.duration_s + SETTLES_S_MAX
            outcomes = {name: threads.submit(caller, timeout_s) for name, caller in callers.items()}
            take_down(cluster, is_pause=outage.is_pause)
            (files / OUTAGE_FILE).touch()
            time.sleep(outage.duration_s)
        finally:
            (files / OUTAGE_FILE).touch()  # after an error, or the Dramatiq worker could not stop
            cluster.heal()
        seen = {name: outcome.exception() or outcome.result() for name, outcome in outcomes.items()}
    return [f"{name} in {outage}: {outcome!r:.200}" for name, outcome in seen.items() if outcome != DONE]


def _wait_until_started(files: Path, callers: Callers) -> None:
    end_s = time.monotonic() + STARTS_S_MAX
    while missing := set(callers) - {file.stem for file in files.glob("*.started")}:
        if time.monotonic() > end_s:
            raise RuntimeError(f"these workflows did not start: {sorted(missing)}; the logs are in {files}")
        time.sleep(0.1)


@contextlib.contextmanager
def _celery_workflows(url: str, files: Path, outage: Outage) -> Iterator[Callers]:
    def result_of(task_id: str, timeout_s: float) -> object:
        return app.AsyncResult(task_id).get(timeout_s)

    with outage_app.make_app(url) as app, contextlib.closing(app.backend.client):
        app.set_current()
        task_ids = outage_app.start_workflows(app, is_warm=False)
        task_ids |= outage_app.start_workflows(app, is_warm=True)
        worker = Program(
            Broker(url, ""),
            files / "worker.log",
            *("--app", outage_app.__name__, "worker", "--without-mingle"),
            *(f"--pool={outage.pool}", f"--concurrency={len(task_ids)}"),
            FILES=str(files),
            SESSION_TTL_S=str(outage.session_ttl_s),
            TIMEOUT_S=str(outage.timeout_s),
        )
        with contextlib.closing(worker):
            yield {name: functools.partial(result_of, task_id) for name, task_id in task_ids.items()}


@contextlib.contextmanager
def _dramatiq_workflows(url: str, files: Path, outage: Outage) -> Iterator[Callers]:
    """Run a Dramatiq worker in this process. It has one session, which its first message has already used."""

    def result_of(message: Any, timeout_s: float) -> object:
        try:
            return message.get_result(backend=results, block=True, timeout=timeout_s * 1000)
        except ResultFailure as failure:
            return DONE if (message.args[1:], failure.orig_exc_type) == (("raise",), "KeyError") else failure

    def start(workflow: str, ending: str = "return", **options: Any) -> Any:
        return first.message_with_options(args=(f"Dramatiq {workflow}", ending), **options)

    broker, results = _dramatiq_broker(url, session_ttl=CALLER_TTL_S)
    first, last = _declare_actors(broker, files)
    ends = {workflow: last.message() for workflow in ("pipeline", "group", "subtask")}
    ends |= {name: broker.enqueue(start(name, name)) for name in ("return", "retry", "raise")}
    broker.enqueue(start("subtask", "subtask", subtask=ends["subtask"].asdict()))
    dramatiq.pipeline([start("pipeline"), ends["pipeline"]], broker=broker).run()
    members = dramatiq.group([start("group")], broker=broker)
    members.add_completion_callback(ends["group"])
    members.run()
    worker_broker, _ = _dramatiq_broker(url, session_ttl=outage.session_ttl_s, timeout=outage.timeout_s or 30)
    _declare_actors(worker_broker, files)
    worker = dramatiq.Worker(worker_broker, worker_threads=len(ends), worker_timeout=100)
    with contextlib.closing(broker.client), contextlib.closing(worker_broker.client):
        worker.start()
        try:
            yield {f"Dramatiq {name}": functools.partial(result_of, end) for name, end in ends.items()}
        finally:
            worker.stop()


def _dramatiq_broker(url: str, **options: Any) -> tuple[Any, Any]:
    """Return a broker and its result backend."""
    middleware = [CurrentMessage(), Pipelines(), Retries(min_backoff=10)]
    broker = raftcoord.dramatiq.Broker(url, middleware=middleware, **options)
    results = raftcoord.dramatiq.ResultBackend(broker)
    broker.add_middleware(Results(backend=results, store_results=True))
    broker.add_middleware(GroupCallbacks(raftcoord.dramatiq.RateLimiterBackend(broker)))
    return broker, results


def _declare_actors(broker: Any, files: Path) -> tuple[Any, Any]:
    def first(name: str, ending: str) -> str:
        message: Any = CurrentMessage.get_current_message()
        wait_for_outage(files, name)
        if ending == "raise":
            raise KeyError(name)
        if ending == "retry" and not message.options.get("retries"):
            raise dramatiq.Retry
        if ending == "subtask":
            broker.enqueue(dramatiq.Message(**message.options["subtask"]))
        return DONE

    return (
        dramatiq.actor(broker=broker, max_retries=1, throws=KeyError)(first),
        dramatiq.actor(broker=broker)(outage_app.last),
    )
