"""An insertion-ordered mapping that never resizes or copies all of its entries in one step.

A plain dict rehashes every entry when it grows, which takes as long as an election timeout at 3 million keys.
Here new keys go into a short dict, the *tail*. A full tail is sealed into a *chunk*, which can only shrink.
Hash *shards* map each sealed key to its chunk's id. Up to `UNSHARDED_KEYS_MAX` keys, nothing is sealed, and a
lookup is as fast as in a dict.

Invariants:
  1. Iteration order is exactly that of a dict after the same operations. Snapshots depend on it.
  2. A step touches a bounded number of chunks and shards. Shards have unequal sizes, so that they do not all
     resize at the same time.
  3. A chunk is saved for its frozen view before it changes.
  4. Shards are created once and never copied, so young garbage collections visit them only while they are
     small. This relies on the caller to allocate an object per key, because only that triggers a collection.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final, TypeVar
from zlib import crc32

from raftcoord.machine.frozen_list import Part

UNSHARDED_KEYS_MAX: Final = 43_000  # fills a dict of 65,536 slots
CHUNK_KEYS_MAX: Final = 2700  # fills a dict of 4,096 slots
_SHARDS: Final = 256
_BUCKETS: Final = 4096
BUCKET_MASK: Final = _BUCKETS - 1
# The last shard gets twice as many buckets as the first, which spreads resizes evenly over each doubling.
_by_bucket: Final = itemgetter(
    *(int(_SHARDS * math.log2(1 + bucket / _BUCKETS)) for bucket in range(_BUCKETS))
)

_V = TypeVar("_V")


def make_shards() -> tuple[dict[Any, Any], ...]:
    """Return empty shards, indexed by `crc32(key) & BUCKET_MASK`. Each shard appears several times."""
    return tuple(_by_bucket([{} for _ in range(_SHARDS)]))


class _FrozenValues:
    """A chunk's values at one point in time. They are copied only when they are read or about to change."""

    __slots__ = ("_values",)

    def __init__(self, values: Part) -> None:
        self._values = values

    def __len__(self) -> int:
        return len(self._values)

    def __iter__(self) -> Iterator[Any]:
        return iter(list(self._values))

    def save(self) -> None:
        self._values = list(self._values)


class ShardedDict(Mapping[bytes, _V]):
    """A mapping for millions of keys. Do not store its `get`, which is replaced as the mapping grows."""

    __slots__ = ("_chunks", "_frozen", "_sealed_count", "_shards", "_tail", "get")

    def __init__(self) -> None:
        self._tail: dict[bytes, _V] = {}
        self._chunks: dict[int, dict[bytes, _V]] = {}  # by `id`, oldest first
        self._shards: tuple[dict[bytes, int], ...] = ()  # by bucket
        self._frozen: dict[int, _FrozenValues] = {}  # the views of unchanged chunks, by the chunk's `id`
        self._sealed_count = 0
        self._bind_get()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} keys={len(self)} chunks={len(self._chunks)}>"

    def _bind_get(self) -> None:
        """Choose the fastest `get` for the current layout, because nearly every command calls it."""
        shards, chunks, tail = self._shards, self._chunks, self._tail

        def get(key: bytes, default: Any = None) -> Any:
            chunk_id = shards[crc32(key) & BUCKET_MASK].get(key)
            return (tail if chunk_id is None else chunks[chunk_id]).get(key, default)

        chosen: Callable[..., Any] = get if shards else tail.get
        self.get = chosen  # type: ignore[method-assign]

    def __len__(self) -> int:
        return self._sealed_count + len(self._tail)

    def __contains__(self, key: object) -> bool:
        shards = self._shards
        if shards and type(key) is bytes and key in shards[crc32(key) & BUCKET_MASK]:
            return True
        return key in self._tail

    def __getitem__(self, key: bytes) -> _V:
        shards = self._shards
        chunk_id = shards[crc32(key) & BUCKET_MASK].get(key) if shards else None
        return (self._tail if chunk_id is None else self._chunks[chunk_id])[key]

    def __iter__(self) -> Iterator[bytes]:
        return chain(*self._chunks.values(), self._tail)

    def key_parts(self) -> list[Iterable[bytes]]:
        """Return the keys in short parts. Later changes may remove keys from a part, but never add any."""
        return [*self._chunks.values(), list(self._tail)]

    def parts(self) -> list[Part]:
        """Return the dicts that hold the keys and values, for `Garbage`."""
        shards = {id(shard): shard for shard in self._shards}
        return [*self._chunks.values(), self._tail, *shards.values()]

    def put(self, key: bytes, value: _V) -> bool:
        """Set the value of a key, and return whether the key is new."""
        tail = self._tail
        if self._shards:
            chunk_id = self._shards[crc32(key) & BUCKET_MASK].get(key)
            if chunk_id is not None:
                self._writable_chunk(chunk_id)[key] = value
                return False
        is_new = key not in tail
        tail[key] = value
        if len(tail) >= (CHUNK_KEYS_MAX if self._shards else UNSHARDED_KEYS_MAX):
            self._seal()
        return is_new

    def extend(self, entries: dict[bytes, _V]) -> None:
        """Append entries whose keys are all new. This is much faster than a `put` for each."""
        self._tail.update(entries)
        if len(self._tail) >= (CHUNK_KEYS_MAX if self._shards else UNSHARDED_KEYS_MAX):
            self._seal()

    def _seal(self) -> None:
        if not self._shards:
            self._shards = make_shards()
            self._bind_get()
        shards, entries = self._shards, iter(self._tail.items())
        while chunk := dict(islice(entries, CHUNK_KEYS_MAX)):
            chunk_id = id(chunk)
            self._chunks[chunk_id] = chunk
            for key in chunk:
                shards[crc32(key) & BUCKET_MASK][key] = chunk_id
        self._sealed_count += len(self._tail)
        self._tail.clear()

    def pop(self, key: bytes) -> _V:
        """Remove a key and return its value. Raises KeyError if it is absent."""
        if not self._shards or key in self._tail:
            return self._tail.pop(key)
        chunk = self._writable_chunk(self._shards[crc32(key) & BUCKET_MASK].pop(key))
        value = chunk.pop(key)
        self._sealed_count -= 1
        if not chunk:
            del self._chunks[id(chunk)]
            if not self._chunks:
                self._shards = ()
                self._bind_get()
        elif len(chunk).bit_count() == 1:  # each time the chunk has halved
            entries = dict(chunk.items())  # a dict keeps the slots of removed keys until it is cleared
            chunk.clear()
            chunk.update(entries)
        return value

    def _writable_chunk(self, chunk_id: int) -> dict[bytes, _V]:
        frozen = self._frozen.pop(chunk_id, None)
        if frozen is not None:
            frozen.save()
        return self._chunks[chunk_id]

    def frozen_values(self) -> list[Part]:
        """Return the values in order, as parts that later changes do not affect."""
        self._frozen = {
            chunk_id: self._frozen.get(chunk_id) or _FrozenValues(chunk.values())
            for chunk_id, chunk in self._chunks.items()
        }
        return [*self._frozen.values(), list(self._tail.values())]
