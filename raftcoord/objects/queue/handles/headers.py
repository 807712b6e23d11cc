"""Packs an item's headers, and reads an item's group from them.

A group travels as the header `GROUP_HEADER`, which every release can deliver. But an application may send
that header too, by forwarding `claim.headers` or as its own, and must get it back without joining a group.

Invariants:
  1. Only the headers of a put with a group are a MessagePack *map 32*. Every decoder accepts that form, but
     an encoder uses it only from 65,536 entries, which exceed `HEADERS_BYTES_MAX`. So a forwarded header
     loses the mark, whichever release or language forwards it.
"""

from collections.abc import Mapping
from typing import Final

from raftcoord.objects.queue.operations import GROUP_CHARS_MAX, GROUP_HEADER, HEADERS_BYTES_MAX, named_group
from raftcoord.protocol.errors import ValueTooLarge
from raftcoord.protocol.values import pack_value

_MAP_32: Final = b"\xdf"  # stored in items: never change it
_FIXMAP_ENTRIES_MAX: Final = 15  # a larger map starts with 3 bytes instead of 1


def pack_headers(headers: Mapping[str, str] | None, group: str | int | None) -> bytes | None:
    """Return the `headers` field of a put. Raises TypeError, ValueError or ValueTooLarge."""
    if not isinstance(headers := headers or {}, Mapping):
        raise TypeError(f"headers must be a dict of strings, not {type(headers).__qualname__}")
    for part in (*headers, *headers.values()):
        if not isinstance(part, str):
            raise TypeError(f"header names and values must be strings, not {part!r:.50}")
    if group is not None:
        headers = {**headers, GROUP_HEADER: group_text(group)}
        entries = pack_value(headers)[1 if len(headers) <= _FIXMAP_ENTRIES_MAX else 3 :]
        packed = _MAP_32 + len(headers).to_bytes(4) + entries
    elif headers:
        packed = pack_value(dict(headers))
    else:
        return None
    if len(packed) > HEADERS_BYTES_MAX:
        raise ValueTooLarge(f"the headers are {len(packed)} bytes; the limit is {HEADERS_BYTES_MAX}")
    return packed


def is_grouped(packed: bytes) -> bool:
    """Whether a put with a group packed these headers. Cheaper than `group_in`."""
    return packed.startswith(_MAP_32)


def group_in(packed: bytes | None) -> str | None:
    """Return the `group` of the put that packed these headers, or None."""
    return named_group(packed) if packed and packed.startswith(_MAP_32) else None


def group_text(group: str | int | None) -> str:
    if group is None:
        raise TypeError("group must be a str or an int, not None: None names no group, not all groups")
    if isinstance(group, bool) or not isinstance(group, str | int):
        raise TypeError(
            f"group must be a str or an int, not {type(group).__qualname__}; convert it with str()"
        )
    text = str.__str__(group) if isinstance(group, str) else int.__repr__(group)  # an enum gives its value
    if not 0 < len(text) <= GROUP_CHARS_MAX:
        raise ValueError(f"group must have 1 to {GROUP_CHARS_MAX} characters, not {len(text)}")
    return text
