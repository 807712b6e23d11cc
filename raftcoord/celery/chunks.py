"""Stores a serialized result or message body that exceeds the size limit of one value.

The data is compressed and split into the variables `PREFIX/ID/0`, `PREFIX/ID/1` and so on. Its owner stores a
stub with a reference to them. Each stub is also valid by itself, in case its chunks are gone: it makes the
task fail with an explanation, unless only metadata is missing.

Invariants:
  1. Chunks are written before their reference, under a new id, and never change.
  2. Chunks that have no reference, because their writer crashed, expire with the same TTL as the others.
"""

import uuid
import zlib
from typing import Any, Final, NamedTuple

from raftcoord import Client, ValueTooLarge, Variable, aio
from raftcoord.protocol.operation import TTL_MS_MAX
from raftcoord.protocol.values import VALUE_BYTES_MAX

REFERENCE_KEY: Final = "raftcoord_chunks"  # the key of the reference in a stub
PAYLOAD_BYTES_MAX: Final = 16 * 1024 * 1024
INLINE_BYTES_MAX: Final = VALUE_BYTES_MAX - 64  # leaves space for the fields that are stored beside the data
TTL_S_MAX: Final = TTL_MS_MAX / 1000
IN_TRANSIT_TTL_S: Final = 7 * 24 * 3600.0  # for chunks that are deleted once they have been consumed
_METADATA_BYTES: Final = 64 * 1024  # allowed on top of the payload, for the fields that Celery adds
_CHUNK_BYTES: Final = 512 * 1024


class Chunks(NamedTuple):
    """A reference to chunked data. As a list, every Celery serializer can encode it."""

    prefix: str
    length: int
    is_text: bool

    @property
    def names(self) -> list[str]:
        return [f"{self.prefix}{number}" for number in range(self.length)]

    def read(self, client: Client) -> str | bytes | None:
        """Return the data, or None if it has expired or was deleted."""
        pieces = []
        for name in self.names:
            if (piece := Variable[bytes](name, client=client).get(default=None)) is None:
                return None
            pieces.append(piece)
        data = zlib.decompress(b"".join(pieces))
        return data.decode() if self.is_text else data

    def delete(self, client: Client) -> None:
        with client.pipeline() as writes:
            for name in self.names:
                writes.delete(Variable[bytes](name, client=client))

    async def acknowledge_and_delete(self, claim: aio.Claim[Any], timeout_s: float) -> None:
        """Acknowledge the message that refers to these chunks and delete them, in one transaction.

        If the claim is lost, the chunks stay for the worker that receives the message next.
        """

        def settle(transaction: aio.Transaction) -> None:
            transaction.ack(claim)
            for name in self.names:
                transaction.delete(aio.Variable[bytes](name, client=claim.client))

        await claim.client.transact(settle, timeout_s)


def size_of(data: str | bytes) -> int:
    """Return the size of a serializer's output in bytes."""
    return len(data.encode()) if isinstance(data, str) and not data.isascii() else len(data)


def is_too_large(data: str | bytes) -> bool:
    """Return whether `write_chunks` would reject the data."""
    return size_of(data) > PAYLOAD_BYTES_MAX + _METADATA_BYTES


def too_large_error(data: str | bytes) -> ValueTooLarge:
    return ValueTooLarge(
        f"the serialized data has {size_of(data):,} bytes, and the limit is "
        f"{PAYLOAD_BYTES_MAX // 2**20} MiB: keep it elsewhere and pass a reference to it"
    )


def write_chunks(client: Client, prefix: str, data: str | bytes, ttl_s: float | None) -> Chunks:
    """Store the data under a prefix, and return the reference. Raise ValueTooLarge above the limit."""
    if is_too_large(data):
        raise too_large_error(data)
    compressed = zlib.compress(data.encode() if isinstance(data, str) else data, 1)
    starts = range(0, len(compressed), _CHUNK_BYTES)
    chunks = Chunks(f"{prefix}{uuid.uuid4().hex}/", len(starts), isinstance(data, str))
    for name, start in zip(chunks.names, starts, strict=True):
        Variable[bytes](name, client=client).set(compressed[start : start + _CHUNK_BYTES], ttl=ttl_s)
    return chunks


def unreadable_message(what: str) -> str:
    """Return the error text of a stub."""
    return f"{what} exceeds 1 MiB, and its stored chunks are missing or have expired"
