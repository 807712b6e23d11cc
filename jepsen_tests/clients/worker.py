"""Workers: the sequential callers inside a client process."""

import asyncio
import threading
import time
from collections.abc import Awaitable
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Final

from jepsen_tests.clients.objects import Objects
from jepsen_tests.history import THREADS_MAX, Recorder
from jepsen_tests.settings import Settings
from raftcoord.protocol.errors import NotApplied, RaftcoordError, Rejected

CALLS_PER_OBJECT: Final = 300  # the linearizability check cannot decide longer histories
SHORT_TIMEOUTS_S: Final = (0.001, 0.01, 0.1)
_NOTES_PROCESS: Final = 50  # added to a worker's process number; a client has far fewer workers
# Set by a client that resends the current call after an attempt that may have taken effect.
IS_RETRIED: Final = ContextVar("is_retried", default=False)


class Refused(Exception):
    """The store gave a definite negative response, such as a busy lock, and changed nothing."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """A call's outcome as its client saw it. `type` is "ok", "fail" or "info"."""

    type: str
    result: Any = None

    @property
    def is_ok(self) -> bool:
        return self.type == "ok"


class Worker:
    """Makes one call at a time and records each call in the history.

    Attributes:
        client: the name of the client process, whose workers share one session.
        thread: the index of this worker, and of the group of objects that it uses.
        shared_dir: a directory outside the store that all clients share.
        state: values that a workload keeps between steps.
        requests: about how many requests this worker's calls have sent.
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
        session_ttl_s: float,
    ) -> None:
        self.settings = settings
        self.client = client
        self.thread = thread
        self.objects = objects
        self.shared_dir = shared_dir
        self.session_ttl_s = session_ttl_s
        self.rng = Random(f"{settings.seed} {number} {thread}")
        self.state: dict[Any, Any] = {}
        self.requests = 0
        self._recorder = recorder
        self._process = number * 100 + thread
        self._notes_process, self._notes_lock = self._process + _NOTES_PROCESS, threading.Lock()
        self._values = 0
        self._call_counts: dict[str, int] = {}

    @property
    def elapsed_s(self) -> float:
        """Seconds since the run started."""
        return (time.monotonic_ns() - self._recorder.start_ns) / 1e9

    def new_value(self) -> int:
        """Return a value that is unique within the run."""
        self._values += 1
        return (self._process % THREADS_MAX) * 1_000_000 + self._values

    def timeout_s(self, usual_s: float) -> float:
        """Return the timeout for a wait. Some are shorter than a round trip or a failover."""
        return self.rng.choice(SHORT_TIMEOUTS_S) if self.rng.random() < 0.3 else usual_s

    def key(self, prefix: str, share: float = 1.0) -> str:
        """Return the name of the object that this worker's group currently uses.

        The name changes periodically, so that no object's history grows too long to check.

        Args:
            share: the fraction of the group's calls that go to objects with this prefix.
        """
        per_s = self.settings.rate / self.settings.groups * share
        period = int(self.elapsed_s / (0.8 * CALLS_PER_OBJECT / per_s))
        return f"{prefix}{self.thread}.{period}"

    def take_call_budget(self, key: str) -> bool:
        """Count a call on `key`. Return False once this worker has used up its share of calls on it."""
        self._call_counts[key] = self._call_counts.get(key, 0) + 1
        return self._call_counts[key] <= CALLS_PER_OBJECT // self.settings.clients

    async def call(self, f: str, key: str, value: Any, work: Awaitable[Any], *, requests: int = 1) -> Outcome:
        """Await `work`, and record its invocation and completion.

        Args:
            value: the argument to record with the invocation.
            work: makes the call, and returns the value to record if it succeeds.
            requests: about how many requests `work` sends.
        """
        self.requests += requests
        IS_RETRIED.set(False)
        self._write("invoke", f, key, value)
        try:
            result = await work
        except (Refused, NotApplied, Rejected) as error:
            self._write("fail", f, key, value, error=_format_error(error))
            return Outcome("fail", error)
        except (RaftcoordError, TimeoutError, asyncio.CancelledError) as error:
            self._write("info", f, key, value, error=_format_error(error))
            self._process += THREADS_MAX  # the call may still be in flight (invariant 3 in history.py)
            return Outcome("info", error)
        self._write("ok", f, key, result)
        return Outcome("ok", result)

    def note(self, f: str, key: str, value: Any) -> None:
        """Record an event during a call, as an instant call of another process. Any thread may do this."""
        with self._notes_lock:
            for kind in ("invoke", "ok"):
                self._write(kind, f, key, value, process=self._notes_process)

    def _write(
        self, kind: str, f: str, key: str, value: Any, process: int | None = None, **more: Any
    ) -> None:
        self._recorder.write(
            process=self._process if process is None else process,
            type=kind,
            f=f,
            key=key,
            value=value,
            client=self.client,
            session=self.objects.session,
            **({"retried": True} if IS_RETRIED.get() else {}),
            **more,
        )


def _format_error(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"[:200]
