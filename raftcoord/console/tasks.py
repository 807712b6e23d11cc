"""Recognizes Celery and Dramatiq messages among queue items, without importing either library.

Invariants:
  1. Items are untrusted: only JSON is parsed, and anything unexpected is not a task.
"""

import contextlib
from typing import Any, NamedTuple

from raftcoord.console.texts import json_lines, json_text, parse_json


class Task(NamedTuple):
    """A task message.

    Attributes:
        message: the decoded message, as indented JSON.
    """

    name: str
    id: str
    arguments: str
    message: str


def find_task(item: Any) -> Task | None:
    """Return the task in a queue item, or None if the item is not a task message."""
    with contextlib.suppress(ValueError, RecursionError):
        match item:
            case [str(envelope), body]:
                return _celery_task(parse_json(envelope), body)
            case bytes():
                return _dramatiq_task(parse_json(item.decode()))
    return None


def _celery_task(envelope: Any, body: Any) -> Task | None:
    match envelope:
        case {"headers": {"task": str(name), "id": str(task_id), **headers}}:
            match envelope:
                case {"raftcoord_chunks": [{"task": str(original)}, *_]}:  # the stub of a large message
                    name = original
            # Celery's own representations, in which the caller can hide sensitive arguments.
            arguments = " ".join(str(headers[key]) for key in ("argsrepr", "kwargsrepr") if headers.get(key))
            return Task(name, task_id, arguments, json_lines({**envelope, "body": body}))
    return None


def _dramatiq_task(message: Any) -> Task | None:
    match message:
        case {"actor_name": str(name), "message_id": str(task_id), "args": args, "kwargs": kwargs}:
            return Task(name, task_id, f"{json_text(args)} {json_text(kwargs)}", json_lines(message))
    return None
