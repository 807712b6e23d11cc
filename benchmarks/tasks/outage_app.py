"""The Celery app of the outage sweep (`outages.py`). Each workflow's first task ends during an outage."""

import os
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from celery import Celery, chord, group

import raftcoord.celery  # noqa: F401

DONE: Final = "done"
OUTAGE_FILE: Final = "outage"  # exists once the outage has begun
LARGE_BYTES: Final = 2**21  # stored in chunks


def wait_for_outage(files: Path, name: str) -> None:
    """Report that a task has started, and wait until the outage begins. A redelivered task does not wait."""
    (files / f"{name}.started").touch()
    while not (files / OUTAGE_FILE).exists():
        time.sleep(0.05)


def make_app(url: str) -> Any:
    """Return the app, with the recommended settings."""
    app = Celery("outages", broker=url, backend=url, set_as_current=False)
    app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
    app.task(name="first", bind=True, shared=False)(first)
    app.task(name="last", shared=False)(last)
    return app


def first(task: Any, name: str, ending: str, last_id: str, *, is_warm: bool) -> Any:
    """Wait for the outage, and then end in the given way.

    Args:
        is_warm: whether the pool process has published and stored before the outage.
    """
    if task.request.retries:
        return DONE
    following = task.app.tasks["last"].si()
    if is_warm:
        following.apply_async(countdown=3600)
        task.update_state(state="WARM")
    wait_for_outage(Path(os.environ["FILES"]), name)
    match ending:
        case "retry":
            raise task.retry(countdown=0.1)
        case "raise":
            raise KeyError(name)
        case "replace":
            return task.replace(chord([following.clone(), following.clone()], following.clone()))
        case "subtask":
            following.apply_async(task_id=last_id)
        case "read":
            task.app.AsyncResult(last_id).ready()
        case "large":
            return "x" * LARGE_BYTES
    return DONE


def last(previous: Any = None) -> str:
    """End a workflow."""
    return DONE


def start_workflows(app: Any, *, is_warm: bool) -> dict[str, str]:
    """Start every workflow. Return, by name, the id of a task that must return `DONE`."""
    task_ids = {}
    for workflow, (ending, build) in _WORKFLOWS.items():
        name, last_id = f"{workflow} ({'warm' if is_warm else 'fresh'})", uuid.uuid4().hex
        head = app.tasks["first"].s(name, ending, last_id, is_warm=is_warm)
        tail = app.tasks["last"].s().set(task_id=last_id)
        result = (head if build is None else build(head, tail)).apply_async()
        task_ids[name] = result.id if build is None else last_id
    return task_ids


# How each workflow's first task ends, and its canvas. Without a canvas, that task's own result is checked.
_WORKFLOWS: Final[dict[str, tuple[str, Callable[[Any, Any], Any] | None]]] = {
    "result": ("return", None),
    "retry": ("retry", None),
    "replace": ("replace", None),
    "read": ("read", None),
    "subtask": ("subtask", lambda head, _: head),
    "chain": ("return", lambda head, tail: head | tail),
    "large chain": ("large", lambda head, tail: head | tail),
    "group": ("return", lambda head, tail: head | group(tail.type.s(), tail)),
    "chord": ("return", lambda head, tail: chord([head], tail)),
    "callback": ("return", lambda head, tail: head.set(link=[tail])),
    "errback": ("raise", lambda head, tail: head.set(link_error=[tail.set(immutable=True)])),
}


def _worker_app() -> Any:
    app = make_app(os.environ.get("BROKER", "memory://"))
    app.conf.broker_transport_options = {"session_ttl": float(os.environ.get("SESSION_TTL_S", "10"))}
    if timeout_s := float(os.environ.get("TIMEOUT_S", "0")):
        app.conf.update(broker_connection_timeout=timeout_s, task_publish_retry=False)
        app.conf.broker_transport_options["timeout"] = timeout_s
        app.conf.result_backend_transport_options = {"retry_policy": {"max_retries": 0}}
    return app


app: Final = _worker_app()
