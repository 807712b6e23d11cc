"""Runs the blocking calls of a worker's main loop on other threads.

The main loop handles signals and enforces time limits, so it must not wait for an unavailable cluster or a
full store. It does wait briefly, which keeps Celery's order of events while the cluster is healthy.

Invariants:
  1. The jobs of one queue run in order. A caller waits at most `WAIT_S`, and not at all behind another job.
  2. A task's message is settled only after the task's jobs have finished (`JobQueue.after`). If the worker
     stops first, the message is requeued.
  3. A queue holds at most `JOBS_MAX` jobs. Beyond that, the caller waits for a free slot or for shutdown.
"""

import concurrent.futures
import contextvars
import queue
import threading
import time
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from raftcoord.celery import quota
from raftcoord.celery.patching import backend_patches, broker_patches
from raftcoord.client.process import forking
from raftcoord.client.process.logs import get_logger
from raftcoord.sync.loop_thread import is_exiting

logger = get_logger(__name__)

WAIT_S: Final = 0.5
JOBS_MAX: Final = 10_000

_Done: TypeAlias = concurrent.futures.Future[None]

# Set during a `revoke` command: the backend and id of each task that Celery wants to mark as revoked.
to_revoke: Final = contextvars.ContextVar[list[tuple[Any, str]] | None]("raftcoord_to_revoke", default=None)


class JobQueue:
    """Jobs that run in order on a daemon thread, which starts with the first job."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._reset()
        forking.call_in_child(self._reset)

    def _reset(self) -> None:
        self._lock = threading.RLock()  # the signal handler for a cold shutdown submits jobs too
        self._jobs: queue.SimpleQueue[tuple[Callable[[], object], str | None, _Done]] = queue.SimpleQueue()
        self._last: _Done | None = None
        self._last_by_task: dict[str | None, _Done] = {}  # unfinished jobs only
        self._thread: threading.Thread | None = None

    @property
    def is_current_thread(self) -> bool:
        """Whether the caller is one of this queue's jobs."""
        return threading.current_thread() is self._thread

    def run(self, job: Callable[[], object], task_id: str | None = None) -> None:
        """Run a job (invariant 1). Its errors are logged. A job that another job submits runs at once."""
        if self.is_current_thread:
            job()
            return
        while self._jobs.qsize() >= JOBS_MAX and not quota.is_stopping():
            time.sleep(WAIT_S)
        done, context = _Done(), contextvars.copy_context()
        with self._lock:
            is_first = self._last is None or self._last.done()
            self._last = self._last_by_task[task_id] = done
            if self._thread is None:  # gevent may have patched threads since the import
                self._jobs = queue.SimpleQueue()
            self._jobs.put((lambda: context.run(_run_job, job), task_id, done))
            if self._thread is None:
                self._thread = threading.Thread(target=self._work, name=self._name, daemon=True)
                self._thread.start()
        if is_first:
            self.wait(WAIT_S)

    def after(self, task_id: str | None, action: Callable[[], object]) -> None:
        """Call `action` once the task has no unfinished job: immediately, or on the job thread."""
        if task_id is None or (done := self._last_by_task.get(task_id)) is None:
            action()
        else:  # check again then: the task may have another job by that time
            done.add_done_callback(lambda _: self.after(task_id, action))

    def wait(self, timeout_s: float) -> None:
        """Wait until the jobs that were submitted so far have finished, or the timeout passes."""
        if (last := self._last) is not None:
            concurrent.futures.wait([last], timeout_s)

    def _work(self) -> None:
        while True:
            job, task_id, done = self._jobs.get()
            job()
            if is_exiting():  # the job may have been cut short, so its task must not be acknowledged
                return
            with self._lock:
                if self._last_by_task.get(task_id) is done:
                    del self._last_by_task[task_id]
            done.set_result(None)


def _run_job(job: Callable[[], object]) -> None:
    try:
        with quota.finishing_task():
            job()
    except BaseException:  # user callbacks run here too, and must not stop later jobs
        if not is_exiting():
            logger.exception("job_failed")


task_states: Final = JobQueue("raftcoord-task-states")
replies: Final = JobQueue("raftcoord-replies")  # separate, so that remote control works in a full store


def run_for_task(app: Any, backend: Any, task_id: str | None, job: Callable[[], object]) -> None:
    """Run a job that finishes an accepted task."""

    def run() -> None:
        app.set_current()  # errbacks and signal handlers expect it
        with quota.finishing_task(backend):
            job()

    task_states.run(run, task_id)


def mark_task(backend: Any, task_id: str, mark: Callable[[], object]) -> Any:
    """Call one of a backend's `mark_as_…` methods. The main loop leaves the call to a job."""
    # A worker that imports this package after `worker_init` is unpatched, and awaits no jobs at shutdown.
    if not (quota.is_main_loop() and (backend_patches.is_installed or broker_patches.is_installed)):
        return mark()
    if (tasks := to_revoke.get()) is not None:
        return tasks.append((backend, task_id))
    return run_for_task(backend.app, backend, task_id, mark)


def is_revoking() -> bool:
    """Return whether the main loop is handling `revoke`, whose job reads the tasks' states later."""
    return to_revoke.get() is not None and quota.is_main_loop()
