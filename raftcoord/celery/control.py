"""Rules for the queues and messages of remote control (kombu's pidbox) and of the `rpc://` backend.

Publishers find a worker's command queue through its binding, and kombu decompresses messages itself. Workers
and callers of all releases therefore understand each other.
"""

from __future__ import annotations

import re
from contextvars import ContextVar
from typing import Final

from kombu import compression

from raftcoord.celery.messages import Payload

_SUFFIX: Final = ".pidbox"
_REPLY_QUEUE: Final = re.compile(r"[0-9a-f-]{36}\.reply\.")
_COMPRESS_ABOVE: Final = 1_000_000  # body length; a queue item holds 1 MiB, including the envelope

# Set while the `rpc://` backend publishes a result: the idle TTL of a reply queue that the result recreates.
reply_queue_ttl_ms: Final[ContextVar[int | None]] = ContextVar("raftcoord_reply_queue_ttl_ms", default=None)


def is_command_queue(queue: str) -> bool:
    """Return whether a worker receives remote control commands through this queue."""
    return queue.endswith(_SUFFIX) and not _REPLY_QUEUE.match(queue)


def compress_if_large(payload: Payload, exchange: str) -> Payload:
    """Compress a command or reply that is too large for a queue item. Return any other message unchanged."""
    is_large = exchange.endswith(_SUFFIX) and len(payload["body"]) > _COMPRESS_ABOVE
    if not is_large or payload["headers"].get("compression"):
        return payload
    # Only bzip2 fits the 50,000 revoked ids that Celery keeps, but Python can be built without it.
    method = "bzip2" if "application/x-bz2" in compression.encoders() else "zlib"
    body, content_type = compression.compress(payload["body"], method)
    return {**payload, "body": body, "headers": {**payload["headers"], "compression": content_type}}
