"""Tells apart the jobs that one pooled thread runs in turn, such as Dask tasks.

A hold belongs to its thread (`call_owner.py`), and outlives a job that does not release it. The hold also
records its job, so that a later job is not taken for the holder.

Invariants:
  1. A job decides nothing about who may use or release a hold.
  2. `current` is set only in the context of a synchronous call, which ends with the call.
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, Protocol


class Job(Protocol):
    """One run of a job. Thread-safe."""

    @property
    def label(self) -> str:
        """The job's kind and name, for logs."""

    def is_running(self) -> bool: ...


current: Final[ContextVar[Job | None]] = ContextVar("raftcoord_job", default=None)

# Returns the calling thread's job, if it has one. An integration sets this when it is imported.
of_this_thread: Callable[[], Job | None] | None = None
