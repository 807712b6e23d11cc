"""A message of kombu as the item of a queue, and back.

An item is [envelope, body]: the envelope has headers and properties as kombu's JSON, and the body is what the
serializer made. Nothing here decodes a body.

Invariants:
  1. The id of a scheduled task follows from its schedule and its due time alone. So each delivery of one turn
     has the same id, and no other turn has it.
"""

from __future__ import annotations

import time
import uuid
from datetime import UTC, datetime, timedelta
from typing import Any, Final, TypeAlias

from kombu.utils import json

from raftcoord.brokers.prefetch import Claim
from raftcoord.objects.queue.operations import PRIORITY_MAX
from raftcoord.objects.queue.options_handle import ItemOptions
from raftcoord.protocol.operation import TTL_MS_MAX

Payload: TypeAlias = dict[str, Any]  # body, headers, properties, content-type, content-encoding

_RUN_ID_NAMESPACE: Final = uuid.UUID("6f1d0c52-8f5e-4c0b-9a57-3b1f7d2e64a9")  # the namespace of their ids
_SECONDS_MAX: Final = TTL_MS_MAX / 1000


def encode_message(payload: Payload) -> list[Any]:
    """Return what is stored of a message."""
    envelope = dict(payload)
    body = envelope.pop("body")
    return [json.dumps(envelope), body]


def decode_message(item: Any) -> Payload:
    """Return the message in an item. Raises ValueError if it is none."""
    try:
        envelope, body = item
        payload: Payload = {**json.loads(envelope), "body": body}
        if all(type(part) is dict for part in (payload["headers"], payload["properties"]["delivery_info"])):
            return payload
    except (KeyError, TypeError, ValueError):
        pass
    raise ValueError("the item is no message of kombu")


def delivered_payload(claim: Claim) -> Payload:
    """Return the message of a claim, as its consumer gets it. Raises ValueError."""
    payload = decode_message(claim.value)
    payload["properties"]["delivery_info"]["redelivered"] = claim.deliveries > 1
    labels = claim.headers
    if "schedule" in labels and "due" in labels:
        _stamp_scheduled_run(payload, labels["schedule"], labels["due"])
    return payload


def _stamp_scheduled_run(payload: Payload, schedule: str, due: str) -> None:
    """A schedule puts the same item each time: make it the task of one due time."""
    headers, properties = payload["headers"], payload["properties"]
    task_id = str(uuid.uuid5(_RUN_ID_NAMESPACE, f"{schedule} {due}"))
    headers["id"] = headers["root_id"] = properties["correlation_id"] = task_id
    headers["due"] = due
    if "expiration" in properties:
        ttl = timedelta(milliseconds=int(properties["expiration"]))
        headers["expires"] = (datetime.fromisoformat(due) + ttl).isoformat()


def is_task(payload: Payload) -> bool:
    """Whether a message is a task of Celery's protocol 2, the default since Celery 4."""
    return "task" in payload["headers"] and "id" in payload["headers"]


def put_options(payload: Payload, queue_ttl_ms: int | None) -> ItemOptions:
    """Return how a message is put.

    Args:
        queue_ttl_ms: how long the messages of its queue live.
    """
    properties = payload["properties"]
    options: ItemOptions = {"priority": max(0, min(int(properties.get("priority") or 0), PRIORITY_MAX))}
    ttls_ms = [] if queue_ttl_ms is None else [queue_ttl_ms]
    if is_task(payload):  # a worker marks an expired task as revoked; else its caller would wait for ever
        if (delay_s := _delay_s(payload["headers"].get("eta"))) > 0:
            options["delay"] = min(delay_s, _SECONDS_MAX)
    elif "expiration" in properties:
        ttls_ms.append(int(properties["expiration"]))
    if ttls_ms:
        options["ttl"] = min(max(min(ttls_ms), 1) / 1000, _SECONDS_MAX)
    return options


def _delay_s(eta: Any) -> float:
    try:
        due = datetime.fromisoformat(eta)
    except (TypeError, ValueError):  # there is none, or the worker says what is wrong with it
        return 0.0
    return (due if due.tzinfo else due.replace(tzinfo=UTC)).timestamp() - time.time()
