"""Tells the broker when a task leaves the worker's own buffers and starts. Celery has no hook for that.

Invariants:
  1. A queue's time limit counts from when a pool slot is free for the task.
  2. A task whose claim has ended is dropped without storing a state, because the cluster redelivers it.
  3. An exhausted task is marked as failed without waiting for a pool slot: its runs may have hung them all.
"""

from collections.abc import Callable
from typing import Any

from celery.concurrency import thread
from celery.exceptions import WorkerLostError
from celery.worker import state
from celery.worker.request import Request
from celery.worker.worker import WorkController

from raftcoord.brokers.internals import check_names
from raftcoord.celery.main_loop import fail_without_running
from raftcoord.celery.patching import wrap
from raftcoord.celery.transport import Channel
from raftcoord.client.process.logs import get_logger

logger = get_logger(__name__)


def install() -> None:
    """Patch this process. Tasks from other brokers are not affected."""
    wrap(WorkController, "_process_task_sem", _wait_for_process)
    wrap(WorkController, "_process_task", _pass_to_pool)
    wrap(thread, "apply_target", _apply_in_thread)
    Channel.running_tasks = state.active_requests
    check_names(
        "a task whose claim has ended may still run, or keep its pool slot",
        "celery.worker.components Pool _process_task _process_task_sem _quick_release",
        "celery.concurrency.thread TaskPool.on_apply apply_target accept_callback",
        "celery.concurrency.base BasePool _pool is_green",
    )


def _is_ours(request: Any) -> bool:
    return isinstance(request, Request) and isinstance(request.message.channel, Channel)


def _wait_for_process(wait: Callable[..., Any], worker: Any, request: Any) -> Any:
    return None if _is_ours(request) and _fail_if_exhausted(request) else wait(worker, request)


def _pass_to_pool(pass_on: Callable[..., Any], worker: Any, request: Any) -> None:
    if not _is_ours(request) or (not _fail_if_exhausted(request) and _start_in_pool(worker.pool, request)):
        pass_on(worker, request)
    elif hasattr(worker, "_quick_release"):
        worker.hub.call_soon(worker._quick_release)  # a direct call would recurse once per dropped task


def _start_in_pool(pool: Any, request: Any) -> bool:
    if isinstance(pool, thread.TaskPool):  # it has a buffer of its own
        return True
    if pool.is_green and hasattr(pool._pool, "wait_available"):  # gevent would block after the start
        pool._pool.wait_available()
    return _start(request)


def _apply_in_thread(apply: Callable[..., Any], *arguments: Any) -> None:
    request = getattr(arguments[4], "__self__", None)  # the owner of `accept_callback`
    if not _is_ours(request) or _start(request):
        apply(*arguments)


def _start(request: Any) -> bool:
    if request.message.channel.start(request.message.delivery_tag):
        return True
    _drop(request)
    return False


def _fail_if_exhausted(request: Any) -> bool:
    channel, tag = request.message.channel, request.message.delivery_tag
    if (reason := channel.exhaustion(tag)) is None:
        return False
    logger.warning("task_dead_lettered name=%r task=%r", request.name, request.id)
    fail_without_running(request, WorkerLostError(reason))
    channel.dead_letter(tag, reason)
    _drop(request)
    return True


def _drop(request: Any) -> None:
    newest = state.requests.get(request.id, request)
    state.task_ready(request)
    if newest is not request:  # this worker has already received the redelivery
        state.requests[request.id] = newest
