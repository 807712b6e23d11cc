"""Converts stored values to JSON.

Invariants:
  1. A list or dict is converted once for all its readers, because that takes milliseconds of Python code.
  2. It is encoded at once, because as Python objects a page of values can be 100 times as large.
"""

from collections import OrderedDict
from typing import Any, Final

import msgspec

from raftcoord.console.texts import jsonable
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.protocol.values import unpack_value

CACHE_BYTES_MAX: Final = 32 * 1024 * 1024
_ENTRY_BYTES: Final = 256  # the cache's own cost per value
_JSON_SCALARS: Final = frozenset({type(None), bool, int, str})


class JsonValues:
    """A converter that caches the most recently read values."""

    def __init__(self) -> None:
        self._cache: OrderedDict[bytes, msgspec.Raw] = OrderedDict()
        self._cached_bytes = 0

    def convert(self, blob: bytes | None) -> Any:
        """Return a stored value for the JSON encoder. A value that cannot be decoded is given as bytes."""
        if blob is None:
            return None
        if (text := self._cache.get(blob)) is not None:
            self._cache.move_to_end(blob)
            return text
        try:
            value = unpack_value(blob)
        except RaftcoordError:  # failing instead would block a queue or a listing
            value = blob
        if type(value) in _JSON_SCALARS:
            return value
        text = self._cache[blob] = msgspec.Raw(msgspec.json.encode(jsonable(value, quotes_non_finite=True)))
        self._cached_bytes += _cost_bytes(blob, text)
        while self._cached_bytes > CACHE_BYTES_MAX:
            self._cached_bytes -= _cost_bytes(*self._cache.popitem(last=False))
        return text


def _cost_bytes(blob: bytes, text: msgspec.Raw) -> int:
    return len(blob) + len(text) + _ENTRY_BYTES


json_value: Final = JsonValues().convert
