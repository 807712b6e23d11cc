"""The contents of the journal in memory: entries, term and vote. This module does no I/O.

Invariants:
  1. Entries are contiguous: each index is one more than the one before.
  2. `members` has the index and the term of each entry that begins with `MEMBERS`, in order. What such an
     entry means is not known here.
  3. `marks` are (first index, segment number), both growing. The entries from a mark's index on, up to the
     next mark, are in its segment or in a later one. So a segment may be kept too long, but is never removed
     too early.
"""

from __future__ import annotations

import struct
from typing import Final

from raftcoord.storage.errors import DurableMark

Entry = tuple[bytes, int, int]  # command, index, term

RECORD: Final = struct.Struct("<BIQQ")  # kind, payload length in bytes, two numbers
ENTRY: Final = 1  # index, term; the payload is the command
TRUNCATE: Final = 2  # forget the entries from index on; 0
CLEAR: Final = 3  # forget all entries; the next one may have any index; 0, 0
HARD_STATE: Final = 4  # term, whether there is a vote; the payload is the vote in UTF-8

VOTE_BYTES_MAX: Final = 1024

# The first byte of a command.
COMMAND: Final = b"\x00"  # for the state machine
NO_OP: Final = b"\x01"  # with which a leader begins its term
MEMBERS: Final = 0x10  # says who the members are


def hard_state_record(term: int, vote: str | None) -> bytes:
    """Encode term and vote. Raises ValueError if the vote is too long."""
    payload = b"" if vote is None else vote.encode()
    if len(payload) > VOTE_BYTES_MAX:
        raise ValueError(f"a vote of {len(payload)} bytes; at most {VOTE_BYTES_MAX} can be stored")
    return RECORD.pack(HARD_STATE, len(payload), term, vote is not None) + payload


def resets_log(body: bytes) -> bool:
    """Whether a verified batch forgets all entries before it adds any."""
    at = 0
    while at + RECORD.size <= len(body):
        kind, length, _, _ = RECORD.unpack_from(body, at)
        if kind != HARD_STATE:
            return bool(kind == CLEAR)
        at += RECORD.size + length
    return False


class MemoryLog:
    """Entries, term and vote according to the records so far; `last_index` is 0 without an entry."""

    __slots__ = ("command_bytes", "entries", "last_index", "marks", "members", "term", "vote")

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.last_index = 0
        self.command_bytes = 0
        self.members: list[tuple[int, int]] = []
        self.marks: list[tuple[int, int]] = []
        self.term = 0
        self.vote: str | None = None

    def __repr__(self) -> str:
        return (
            f"<MemoryLog {self.first_index}..{self.last_index} bytes={self.command_bytes} "
            f"term={self.term} vote={self.vote!r}>"
        )

    @property
    def first_index(self) -> int:
        return self.entries[0][1] if self.entries else 1

    @property
    def durable_mark(self) -> DurableMark:
        """What a replica has promised to others with all this."""
        return DurableMark(self.term, self.entries[-1][2] if self.entries else 0, self.last_index)

    def truncate(self, index: int) -> None:
        """Forget the entries from `index` on."""
        keep = max(index - self.first_index, 0)
        self.command_bytes -= sum(len(entry[0]) for entry in self.entries[keep:])
        del self.entries[keep:]
        self.last_index = self.entries[-1][1] if self.entries else 0
        while self.members and self.members[-1][0] >= index:
            self.members.pop()
        while self.marks and self.marks[-1][0] >= index:
            self.marks.pop()

    def clear(self) -> list[Entry]:
        """Forget all entries; return them."""
        forgotten, self.entries = self.entries, []
        self.command_bytes = self.last_index = 0
        self.members.clear()
        self.marks.clear()
        return forgotten

    def discard_before(self, position: int) -> list[Entry]:
        """Keep the entries from list `position` on; return the others."""
        forgotten, kept = self.entries, self.entries[position:]
        if len(kept) < position:  # count the shorter part: the longer one may have a million entries
            self.command_bytes = sum(len(entry[0]) for entry in kept)
        else:
            self.command_bytes -= sum(len(entry[0]) for entry in forgotten[:position])
        self.entries = kept
        while self.members and self.members[0][0] < self.first_index:
            del self.members[0]
        del forgotten[position:]
        return forgotten

    def first_segment(self) -> int | None:
        """Return the number of the segment with the first entry; None if there is no entry."""
        first = self.first_index
        while len(self.marks) > 1 and self.marks[1][0] <= first:
            del self.marks[0]
        return self.marks[0][1] if self.marks else None

    def replay(self, data: bytes, number: int) -> None:
        """Apply the records of one verified batch of segment `number`.

        Raises:
            ValueError: the checksum is right, but the records are invalid.
        """
        entries, unpack, size = self.entries, RECORD.unpack_from, RECORD.size
        last = self.last_index
        at, end = 0, len(data)
        while at < end:
            if at + size > end:
                raise ValueError("half a record")
            kind, length, first, second = unpack(data, at)
            at += size
            stop = at + length
            if stop > end:
                raise ValueError("a record that is longer than its batch")
            if kind != ENTRY:
                self.last_index = last
                self._replay_other(kind, first, second, data[at:stop])
                entries, last = self.entries, self.last_index
            elif entries and first != last + 1:
                raise ValueError(f"entry {first} follows entry {last}")
            else:
                if not self.marks or self.marks[-1][1] != number:
                    self.marks.append((first, number))
                entries.append((data[at:stop], first, second))
                if length and data[at] == MEMBERS:
                    self.members.append((first, second))
                self.command_bytes += length
                last = first
            at = stop
        self.last_index = last

    def _replay_other(self, kind: int, first: int, second: int, payload: bytes) -> None:
        if kind == HARD_STATE:
            self.term, self.vote = first, payload.decode() if second else None
        elif kind == TRUNCATE:
            self.truncate(first)
        elif kind == CLEAR:
            self.clear()
        else:
            raise ValueError(f"a record of the unknown kind {kind}")
