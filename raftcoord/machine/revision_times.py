"""Maps revisions and fencing tokens to the approximate time at which they were issued.

This gives every object a modification time without storing one. The global counter is sampled every second,
and older samples are downsampled.

Invariants:
  1. A reported time is never late. It is early by at most a second, or about 3% of its age.
  2. There are at most `SAMPLES_MAX` samples.
"""

import struct
from bisect import bisect_left
from typing import Any, Final

from raftcoord.machine.sizes import OBJECT_BYTES

SAMPLES_MAX: Final = 1500  # over twice what ten years need after downsampling
_SAMPLE_BYTES: Final = 16
_SAMPLE_INTERVAL_MS: Final = 1000
_AGE_RESOLUTION: Final = 32


class RevisionTimes:
    """Samples of the global counter over cluster time.

    Attributes:
        next_ms: the cluster time at which the next sample is due.
    """

    __slots__ = ("_numbers", "_times_ms", "mark", "next_ms", "size_bytes")

    def __init__(self, mark: int = 0, packed: bytes = b"") -> None:
        self.mark = mark
        self.size_bytes = 0
        values = struct.unpack(f"<{len(packed) // 8}q", packed)
        self._numbers = list(values[: len(values) // 2])
        self._times_ms = list(values[len(values) // 2 :])
        self.next_ms = self._times_ms[-1] + _SAMPLE_INTERVAL_MS if self._times_ms else 0

    def __repr__(self) -> str:
        return f"<RevisionTimes samples={len(self._numbers)}>"

    def __len__(self) -> int:
        return len(self._numbers)

    def record(self, number: int, now_ms: int) -> None:
        """Record that all numbers above `number` are issued at or after `now_ms`."""
        self.next_ms = now_ms + _SAMPLE_INTERVAL_MS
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
        """Return the cluster time at which `number` was issued, or None if it predates the first sample."""
        index = bisect_left(self._numbers, number)
        return self._times_ms[index - 1] if index else None

    @property
    def stored_bytes(self) -> int:
        """The bytes that the samples count against the store."""
        return OBJECT_BYTES + _SAMPLE_BYTES * len(self)

    def fields(self) -> list[Any]:
        """Return the snapshot fields: all samples in one blob, which is more compact than lists."""
        return [struct.pack(f"<{2 * len(self)}q", *self._numbers, *self._times_ms)]
