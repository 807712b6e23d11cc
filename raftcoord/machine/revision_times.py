"""When the store gave out its numbers, and so when an object was changed last.

No object needs more room for that: a revision or a fence says it. Every second a note is made of how far the
store has counted. Notes of long ago are thinned out.

Invariants:
  1. A time is too early by a second, or by about 3 % of how long ago it is; never too late.
  2. There are at most `SAMPLES_MAX` notes.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from typing import Any, Final

from raftcoord.machine.sizes import OBJECT_BYTES

SAMPLES_MAX: Final = 1500  # more than twice as many as ten years need after they were thinned out
_SAMPLE_BYTES: Final = 16
_SAMPLE_INTERVAL_MS: Final = 1000
_AGE_RESOLUTION: Final = 32


class RevisionTimes:
    """Notes of which numbers were given out by when."""

    __slots__ = ("_numbers", "_times_ms", "mark", "size_bytes")

    def __init__(self, mark: int = 0, packed: bytes = b"") -> None:
        self.mark = mark
        self.size_bytes = 0
        values = struct.unpack(f"<{len(packed) // 8}q", packed)
        self._numbers = list(values[: len(values) // 2])
        self._times_ms = list(values[len(values) // 2 :])

    def __repr__(self) -> str:
        return f"<RevisionTimes notes={len(self._numbers)}>"

    def __len__(self) -> int:
        return len(self._numbers)

    @property
    def next_ms(self) -> int:
        """When the next note is due."""
        return self._times_ms[-1] + _SAMPLE_INTERVAL_MS if self._times_ms else 0

    def record(self, number: int, now_ms: int) -> None:
        """All numbers above this one are given out from now on."""
        if self._numbers and self._numbers[-1] == number:
            self._times_ms[-1] = now_ms
            return
        self._numbers.append(number)
        self._times_ms.append(now_ms)
        if len(self._numbers) > SAMPLES_MAX:
            self._downsample(now_ms)

    def _downsample(self, now_ms: int) -> None:
        kept, last_ms = [0], self._times_ms[0]
        for index, time_ms in enumerate(self._times_ms):
            if time_ms - last_ms > (now_ms - time_ms) // _AGE_RESOLUTION:
                kept.append(index)
                last_ms = time_ms
        self._numbers = [self._numbers[index] for index in kept]
        self._times_ms = [self._times_ms[index] for index in kept]

    def time_of_ms(self, number: int) -> int | None:
        """Return when a number was given out, in the time of the cluster; None if that is not known."""
        index = bisect_left(self._numbers, number)
        return self._times_ms[index - 1] if index else None

    @property
    def stored_bytes(self) -> int:
        """What the notes take of the store."""
        return OBJECT_BYTES + _SAMPLE_BYTES * len(self)

    def fields(self) -> list[Any]:
        """Return the notes as one value: they take less room so."""
        return [struct.pack(f"<{2 * len(self)}q", *self._numbers, *self._times_ms)]
