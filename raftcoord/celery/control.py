"""Rules for the queues and messages of remote control (kombu's pidbox) and of the `rpc://` backend.

Publishers find a worker's command queue through its binding, and kombu decompresses messages itself. A
message that is too large even when compressed has its body stored in chunks.
"""

import re
from contextvars import ContextVar
from typing import Final

from kombu import compression, serialization

from raftcoord.celery import chunks
from raftcoord.celery.messages import Payload, Stub

_SUFFIX: Final = ".pidbox"
_REPLY_QUEUE: Final = re.compile(r"[0-9a-f-]{36}\.reply\.")
_COMPRESS_ABOVE: Final = 1_000_000  # body bytes; a queue item holds 1 MiB, including the envelope
_CHUNKS_TTL_S: Final = 600.0  # Celery expires commands and replies after 300 s by default

# Set while the `rpc://` backend publishes a result: the idle TTL of a reply queue that the result recreates.
reply_queue_ttl_ms: Final[ContextVar[int | None]] = ContextVar("raftcoord_reply_queue_ttl_ms", default=None)


def is_command_queue(queue: str) -> bool:
    """Return whether a worker receives remote control commands through this queue."""
    return queue.endswith(_SUFFIX) and not _REPLY_QUEUE.match(queue)


def is_control_queue(queue: str) -> bool:
    """Return whether a queue in the cluster holds commands or replies. It may end with a connection's id."""
    return _SUFFIX in queue


def is_control_exchange(exchange: str) -> bool:
    """Return whether an exchange carries remote control commands or their replies."""
    return exchange.endswith(_SUFFIX)


def stub_of(payload: Payload) -> Stub:
    """Return a stub that explains itself: a reply with an error, or an unknown command, which workers log."""
    reason = chunks.unreadable_message("the message")
    is_reply = payload["properties"]["delivery_info"]["exchange"].startswith("reply.")
    content = {"unknown": {"error": reason}} if is_reply else {"method": reason}
    *_, body = serialization.dumps(content, serialization.registry.type_to_name[payload["content-type"]])
    return Stub(body, {}, _CHUNKS_TTL_S)


def compress_if_large(payload: Payload) -> Payload:
    """Compress a command or reply that is too large for a queue item. Raise ValueTooLarge above the limit."""
    if chunks.size_of(payload["body"]) <= _COMPRESS_ABOVE or payload["headers"].get("compression"):
        return payload
    if chunks.is_too_large(payload["body"]):
        raise chunks.too_large_error(payload["body"])
    # Only bzip2 fits Celery's 50,000 revoked ids in one item, but Python can be built without it.
    method = "bzip2" if "application/x-bz2" in compression.encoders() else "zlib"
    body, content_type = compression.compress(payload["body"], method)
    return {**payload, "body": body, "headers": {**payload["headers"], "compression": content_type}}
