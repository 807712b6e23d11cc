"""The blocking form of `Queue.work`: the calling thread claims, and other threads run the jobs.

A `ThreadPoolExecutor` refuses jobs once the main thread has ended, and makes a forked process fail at exit.

Invariants:
  1. Ctrl-C can interrupt the calling thread anywhere, so it takes no lock in Python code. An interrupt in
     `Thread.start` can leave a `Condition` locked or release it twice, and one in `Thread.join` can mark a
     running thread as ended. The event loop therefore starts the threads, and waits for the jobs.
  2. A handler's forked child settles and claims nothing.
  3. A job's thread inherits the caller's client and fences, but no other context variables: libraries keep
     mutable state there, such as a database session, which threads must not share.
"""

import contextvars
import os
import queue
import threading
from collections.abc import Callable
from typing import Any

from raftcoord.client.current import scopes
from raftcoord.client.fencing import context as fencing
from raftcoord.client.process import green
from raftcoord.client.process.logs import records_handled
from raftcoord.objects.queue.handles import django_connections
from raftcoord.objects.queue.handles.claim_handle import Claim
from raftcoord.objects.queue.handles.validity import call_on_loop
from raftcoord.objects.queue.handles.work import Worker, log_failure
from raftcoord.sync.client import SyncClientBase


class WorkThreads:
    """Runs a worker's jobs on threads that start on demand, or with one slot, in the calling thread."""

    def __init__(self, client: SyncClientBase, worker: Worker, handler: Callable[[Any], object]) -> None:
        self._client, self._worker, self._handler = client, worker, handler
        self._jobs: queue.SimpleQueue[tuple[contextvars.Context, Claim[Any]] | None] = queue.SimpleQueue()
        self._thread_count, self._pid = 0, os.getpid()

    def run(self, *, is_inline: bool) -> None:
        context = contextvars.copy_context() if is_inline else _own_context()
        try:
            while claims := self._client.run(self._worker.claim()):
                while not is_inline and self._thread_count < len(self._worker.running):
                    self._add_thread()
                for claim in claims:
                    if is_inline:  # the next `claim` or `close` settles it
                        context.copy().run(self._run_job, claim)
                    else:
                        self._jobs.put((context.copy(), claim))
            self._client.run(self._worker.close())
        except BaseException:  # the interrupt may have hit the first `close`
            self._worker.is_cancelled = True
            if self._pid == os.getpid():
                self._client.run(self._worker.close())
            raise
        finally:
            self._jobs.put(None)
        if self._worker.failure is not None:
            raise self._worker.failure

    def _add_thread(self) -> None:
        async def start() -> None:
            thread.start()

        thread = threading.Thread(target=self._serve, name=f"raftcoord-job-{self._thread_count}")
        if green.has_green_threads():  # a greenlet runs in the hub of the thread that starts it
            thread.start()
        else:
            self._client.run(start())  # invariant 1
        self._thread_count += 1

    def _serve(self) -> None:
        while job := self._jobs.get():
            context, claim = job
            if self._worker.assign(claim):
                context.run(self._run_job, claim)
                call_on_loop(claim._holdings.hold.core, self._worker.settle)
        self._jobs.put(None)  # for the next thread

    def _run_job(self, claim: Claim[Any]) -> None:
        job = fencing.start_job(green.current_thread())
        try:
            if fencing.in_force:
                claim._run(green.current_thread)
            if connections := django_connections.in_use():
                django_connections.close_obsolete(connections)
            outcome = self._worker.outcome_of_return(self._handler(claim))
            if self._pid != os.getpid():
                raise SystemExit
        except BaseException as error:
            if self._pid != os.getpid():  # invariant 2
                raise
            job.has_ended = True
            self._fail_job(claim, error)
        else:
            job.has_ended = True
            self._worker.end(claim, outcome)

    def _fail_job(self, claim: Claim[Any], error: BaseException) -> None:
        outcome = self._worker.outcome_of_error(claim, error)
        try:
            if self._thread_count:
                log_failure(claim, error)
        finally:
            self._worker.end(claim, outcome)
        if not (self._thread_count or isinstance(error, KeyboardInterrupt)):
            self._client.run(_log_on_helper_thread(claim, error))  # Ctrl-C would leak the locks of `logging`


async def _log_on_helper_thread(claim: Claim[Any], error: BaseException) -> None:
    log_failure(claim, error)
    await records_handled()


def _own_context() -> contextvars.Context:
    """Return the part of this context that a job's thread inherits (invariant 3)."""
    context = contextvars.Context()
    variables: tuple[contextvars.ContextVar[Any], ...] = (*scopes.CONTEXT_VARIABLES, fencing.current)
    for variable in variables:
        context.run(variable.set, variable.get())
    return context
