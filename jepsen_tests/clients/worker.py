"""One thread of calls: how a call is made and recorded."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Final

from jepsen_tests.clients.objects import Objects
from jepsen_tests.history import THREADS_MAX, Recorder
from jepsen_tests.settings import Settings
from raftcoord.protocol.errors import NotApplied, RaftcoordError, Rejected

CALLS_PER_OBJECT: Final = 300  # more cannot be decided


class Refused(Exception):
    """The answer was no, and nothing was changed."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a call ended for its client: `type` is "ok", "fail" or "info"."""

    type: str
    result: Any = None

    @property
    def is_ok(self) -> bool:
        return self.type == "ok"


class Worker:
    """Makes calls, one after the other.

    Attributes:
        client: the name of the process, which shares a session among its workers.
        thread: the group of objects that this worker is for.
        outside: a folder that all clients share, and that the store knows nothing of.
        notes: what a workload wants to remember from turn to turn.
    """

    def __init__(
        self,
        settings: Settings,
        client: str,
        number: int,
        thread: int,
        objects: Objects,
        recorder: Recorder,
        shared_dir: Path,
    ) -> None:
        self.settings, self.client, self.thread, self.objects = settings, client, thread, objects
        self.shared_dir = shared_dir
        self.rng = Random(f"{settings.seed} {number} {thread}")
        self.state: dict[Any, Any] = {}
        self._recorder = recorder
        self._process = number * 100 + thread
        self._values = 0
        self._call_counts: dict[str, int] = {}

    @property
    def elapsed_s(self) -> float:
        """Seconds since the run began."""
        return (time.monotonic_ns() - self._recorder.start_ns) / 1e9

    def new_value(self) -> int:
        """Return a number that no other call has."""
        self._values += 1
        return (self._process % THREADS_MAX) * 1_000_000 + self._values

    def key(self, prefix: str, share: float = 1.0) -> str:
        """Return the name of the object on which this worker's group works now.

        It changes with time, before an object has had more calls than a checker can decide.

        Args:
            share: of the group's calls that go to such an object.
        """
        per_s = self.settings.rate / self.settings.groups * share
        period = int(self.elapsed_s / (0.8 * CALLS_PER_OBJECT / per_s))
        return f"{prefix}{self.thread}.{period}"

    def take_call_budget(self, key: str) -> bool:
        """Count a call on an object; False if this worker has had its share of them."""
        self._call_counts[key] = self._call_counts.get(key, 0) + 1
        return self._call_counts[key] <= CALLS_PER_OBJECT // self.settings.clients

    async def call(self, f: str, key: str, value: Any, work: Awaitable[Any]) -> Outcome:
        """Make one call and record it.

        Args:
            value: what is asked for.
            work: makes the call, and returns what the history is to say if it succeeds.
        """
        self._write("invoke", f, key, value)
        try:
            result = await work
        except (Refused, NotApplied, Rejected) as error:
            self._write("fail", f, key, value, error=_format_error(error))
            return Outcome("fail", error)
        except (RaftcoordError, TimeoutError, asyncio.CancelledError) as error:
            self._write("info", f, key, value, error=_format_error(error))
            self._process += THREADS_MAX  # this one may still be at it
            return Outcome("info", error)
        self._write("ok", f, key, result)
        return Outcome("ok", result)

    def _write(self, kind: str, f: str, key: str, value: Any, **more: Any) -> None:
        self._recorder.write(
            process=self._process,
            type=kind,
            f=f,
            key=key,
            value=value,
            client=self.client,
            session=self.objects.session,
            **more,
        )


def _format_error(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"[:200]
