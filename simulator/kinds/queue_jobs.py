"""The queue model's job ids. They are opaque, so the model adopts each stamp when it first sees it.

Checked invariants (guarantee P19):
  1. A job's stamp never changes, in any queue.
  2. No two jobs have the same id.
  3. A job that was put below cluster version 11 has no time.
"""

from dataclasses import dataclass
from itertools import count, repeat
from typing import Any, Final

from raftcoord.testing.world.violation import Violation
from simulator.model.store import Reshaped

# Not imported from the state machine: a released cluster version must keep this layout.
_MARK: Final = b"\xc1\xff"
_ID_START: Final = 8
_STAMP_BYTES: Final = 16


def split_stamp(stored: bytes) -> tuple[bytes, bytes]:
    """Return a stored value's stamp, which is empty if it has none, and the value as it was put."""
    size = _STAMP_BYTES if stored.startswith(_MARK) else 0
    return stored[:size], stored[size:]


def id_of(stamp: bytes) -> int:
    """Return the job id in a stamp."""
    return int.from_bytes(stamp[_ID_START:])


@dataclass(eq=False)
class Job:
    """The identity of an item. `stamp` is None until the machine reveals it."""

    is_old: bool = False  # whether it was put below cluster version 11
    stamp: bytes | None = None

    def has_id(self, job_id: int) -> bool:
        return self.stamp is not None and id_of(self.stamp) == job_id


class JobIds:
    """The job ids that the machine has revealed."""

    def __init__(self) -> None:
        self.issued: set[int] = set()

    def observe(self, job: Job | None, stamp: bytes) -> None:
        """Check a stamp that the machine shows for a job, or for an item that is none yet."""
        if job is None or job.stamp is not None:
            if stamp != (known := job.stamp if job else b""):
                raise Violation("job ids", f"the stamp of a job has changed from {known!r} to {stamp!r}")
            return
        if not stamp or (job.is_old and any(stamp[len(_MARK) : _ID_START])):
            raise Violation("job ids", f"{job} has got the stamp {stamp!r}")
        if id_of(stamp) in self.issued:
            raise Violation("job ids", f"the job id {id_of(stamp)} was issued twice")
        self.issued.add(id_of(stamp))
        job.stamp = stamp


@dataclass(eq=False)
class Stamped:
    """A matcher for a stored value. A read passes no `ids`, because it is tried on several states."""

    job: Job | None
    value: bytes
    ids: JobIds | None = None

    def __eq__(self, other: Any) -> bool:
        stamp, value = split_stamp(other)
        if value == self.value and self.ids is not None:
            self.ids.observe(self.job, stamp)
        known = b"" if self.job is None else self.job.stamp
        return value == self.value and known in (None, stamp)

    __hash__ = None  # type: ignore[assignment]


class Runs(Reshaped):
    """Matches `ClaimedRun` maps, however they divide the claims.

    Each element is [queue index, fencing token, value, deliveries, headers, failure, key].
    """

    @staticmethod
    def reshape(actual: Any) -> list[Any]:
        return [
            claim
            for run in actual
            for claim in zip(
                repeat(run["queue"]),
                count(run["fence"]),
                run["values"],
                run.get("deliveries", repeat(1)),
                *(run.get(key, repeat(None)) for key in ("headers", "failures", "keys")),
            )
        ]
