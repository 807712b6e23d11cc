"""Ties each WAL segment to the identity that created it, by a tag in the segment's salt.

A rejoin starts a new WAL, whose segment and batch numbers begin at 1 again. If the disk then brings back a
segment from before the rejoin, or the identity file from before it, the log and the identity do not belong
together, although every checksum is valid.

    salt (16 bytes): marker (6), end of the identity (6), random (4)

Four random bytes are enough, because the salt only seeds a CRC-32. Releases before 0.5.0 accept any salt, and
write none with the marker.
"""

from typing import Final

from raftcoord.runtime import Disk
from raftcoord.storage.journal.segment import SALT_BYTES, read_salt, segment_name, segment_numbers

_MARKER: Final = b"owner:"
TAG_DIGITS: Final = 12  # the last hexadecimal digits of the identity


def tagged_salt(identity: str, random: bytes = b"") -> bytes:
    """Return the salt for new segments."""
    return (_MARKER + bytes.fromhex(identity[-TAG_DIGITS:]) + random)[:SALT_BYTES]


def find_foreign_segment(disk: Disk, directory: str, identity: str) -> str | None:
    """Return the path of a segment that another identity created, or None. Raises OSError."""
    for number in segment_numbers(disk, directory):
        salt = read_salt(disk, directory, number)
        if salt.startswith(_MARKER) and not salt.startswith(tagged_salt(identity)):
            return f"{directory}/{segment_name(number)}"
    return None
