"""Key prefixes: the name "workers/1" is under the prefix "workers/" of its namespace.

Each prefix has a key that cannot collide with a packed object name.
"""

import re
from collections.abc import Collection
from itertools import repeat
from typing import Final

_TUPLE: Final = 1  # the tuple extension code in `protocol/values.py`
_PAIR: Final = 0x92
_SLASH: Final = ord("/")
_NO_NAMESPACE: Final = b"\xc1"  # no packed name starts with this byte
# The header of a pair whose first item is a short str, including the header of that str.
_match_namespace: Final = re.compile(rb"(?:[\xd4-\xd8]|\xc7.|\xc8..)\x01\x92[\xa1-\xbf]", re.DOTALL).match
# The headers of the tuples around a name's first part, which are nested at most 8 deep. The group matches if
# any of them has a further part.
_TUPLE_HEADER: Final = rb"(?:[\xd4-\xd8]|\xc7.|\xc8..)\x01(?:\x91|([\x92-\x9f]|\xdc..))"
_match_tuples: Final = re.compile(rb"(?:%b){1,8}" % _TUPLE_HEADER, re.DOTALL).match
_LENGTH_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xD9: 1, 0xDA: 2}  # by the first byte of a packed bytes or str
_BYTE_ESCAPES: Final = {0xDC00 + byte: f"\\x{byte:02x}" for byte in range(0x80, 0x100)}


def prefix_key(namespace: bytes | None, prefix: str) -> bytes:
    """Return the key of `prefix` in a packed namespace."""
    return (namespace or _NO_NAMESPACE) + b"\0" + prefix.encode()


def prefix_keys_of(name: bytes) -> list[bytes]:
    """Return the key of every prefix of a packed name that ends with "/". Only str names have prefixes."""
    keys: list[bytes] = []
    if _SLASH not in name:
        return keys
    # Hot path: while anything is watched, every write comes here, usually with a short str.
    namespace, text = (b"", name[1:]) if 0xA0 < name[0] <= 0xBF else _split_name(name)
    end = 0
    while end := text.find(_SLASH, end) + 1:
        keys.append((namespace or _NO_NAMESPACE) + b"\0" + text[:end])
    return keys


def top_prefix_of(name: bytes) -> bytes:
    """Return the first segment of a packed name's path with its "/", or b"" if the path has no "/".

    Quotas thus cover the same names as permissions. Only the name's first part is read, because every replica
    does this for every changed object. The result for a malformed name is arbitrary, but deterministic.
    """
    if 0xA0 < name[0] <= 0xBF:
        return name[1 : name.find(_SLASH) + 1]
    if name[0] == 0xD9:
        return name[2 : name.find(_SLASH, 2) + 1]
    if name[0] < 0x80 or 0xCC <= name[0] <= 0xD3:  # an integer
        return b""
    if pair := _match_namespace(name):
        start = pair.end()
        path = name[start : start + (name[start - 1] & 0x1F)] + b"/"
    elif tuples := _match_tuples(name):
        path = _part_path(name[tuples.end() :]) + (b"/" if tuples[1] else b"")
    else:
        path = _part_path(name)
    return path[: path.find(_SLASH) + 1]


def _part_path(packed: bytes) -> bytes:
    """Return the path of the str, bytes or int at the start of `packed`, as `permissions.path_of` does."""
    if not packed:
        return b""
    first = packed[0]
    if 0xA0 <= first <= 0xBF:
        return packed[1 : 1 + (first & 0x1F)]
    if first in _LENGTH_BYTES:
        start = 1 + _LENGTH_BYTES[first]
        text = packed[start : start + int.from_bytes(packed[1:start])]
        if text.isascii():
            return text
        # The same result as errors="backslashreplace", which is much slower.
        return text.decode(errors="surrogateescape").translate(_BYTE_ESCAPES).encode()
    if 0xCC <= first <= 0xD3:
        return b"%d" % int.from_bytes(packed[1 : 1 + (1 << (first & 3))], signed=first >= 0xD0)
    return b"%d" % int.from_bytes(packed[:1], signed=True) if first < 0x80 or first >= 0xE0 else b""


def share_top_prefix(names: Collection[bytes]) -> bool:
    """Whether packed names certainly have the same `top_prefix_of`. Faster than calling it for each name."""
    low, high = min(names), max(names)
    if low[0] > 0xA0 and high[0] <= 0xBF:
        start, head = 1, top_prefix_of(low)
    elif low[0] == high[0] == 0xD9:
        start, head = 2, top_prefix_of(low)
    elif low[0] == high[0] and (pair := _match_namespace(low)):
        start, end = pair.end() - 3, pair.end() + (low[pair.end() - 1] & 0x1F)
        if end > len(low):  # a truncated namespace is only the beginning of the other namespaces
            return False
        head = low[start:end]
    else:
        return False
    if not head:
        return _SLASH not in b"".join(names)
    return all(map(bytes.startswith, names, repeat(head), repeat(start)))


def _split_name(name: bytes) -> tuple[bytes, bytes]:
    """Split a packed name into its packed namespace and its text. The text is empty if it is not a str."""
    if name[0] in (0xC7, 0xC8) or 0xD4 <= name[0] <= 0xD8:
        skipped = {0xC7: 3, 0xC8: 4}.get(name[0], 2)
        if len(name) < skipped + 2 or name[skipped - 1] != _TUPLE or name[skipped] != _PAIR:
            return b"", b""
        start = skipped + 1
        end = start + _header_bytes(name, start) + _text_bytes(name, start)
        return name[start:end], name[end + _header_bytes(name, end) :] if _text_bytes(name, end) else b""
    return b"", name[_header_bytes(name, 0) :] if _text_bytes(name, 0) else b""


def _header_bytes(name: bytes, offset: int) -> int:
    """Return the header size of the MessagePack string at `offset`."""
    return {0xD9: 2, 0xDA: 3}.get(name[offset], 1) if offset < len(name) else 0


def _text_bytes(name: bytes, offset: int) -> int:
    """Return the length of the MessagePack string at `offset`, or 0 if there is no string there."""
    head = name[offset : offset + 3]
    if not head:
        return 0
    if 0xA0 <= head[0] <= 0xBF:
        return head[0] & 0x1F
    if head[0] == 0xD9 and len(head) > 1:
        return head[1]
    return int.from_bytes(head[1:], "big") if head[0] == 0xDA else 0
