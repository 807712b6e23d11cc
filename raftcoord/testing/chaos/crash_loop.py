"""Crash loop detection.

A worker's crash restarts the timeout of `run`, because recovery from a fault can take many restarts. Crashes
in a crash loop do not, or the run would never end.

Invariants:
  1. A finished queue job proves progress. Any other write may be a heartbeat, so it counts only if the worker
     then calls `sys.exit` outside an exception handler. The limits are generous, to leave time for other
     kinds of work.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from raftcoord.client.session.dispatcher import Dispatcher
from raftcoord.objects.queue.operations import Ack, AckMany
from raftcoord.protocol.errors import Code
from raftcoord.testing.world.process import Process
from raftcoord.testing.world.threads import current_process

# A crash loop has more than this many crashes, and lasts for more than this many timeouts or `STREAK_S_MAX`.
STREAK_MAX: Final = 20
STREAK_S_MAX: Final = 120.0


@dataclass
class CrashStreak:
    """A worker's crashes since the last injected fault, or since it last finished a job."""

    first_s: float
    duration_s: float = 0.0
    count: int = 0
    last_crash: str = ""

    def __str__(self) -> str:
        return f"{self.count} crashes in {self.duration_s:.0f} s, most recently: {self.last_crash}"

    def add(self, now_s: float, crash: str) -> None:
        """Record a crash, with its trace line."""
        self.count += 1
        self.duration_s, self.last_crash = now_s - self.first_s, crash

    def is_loop(self, timeout_s: float) -> bool:
        """Whether the crashes are too many, and have gone on for too long, to be a recovery."""
        return self.count > STREAK_MAX and self.duration_s > min(STREAK_MAX * timeout_s, STREAK_S_MAX)


def watch_jobs(on_finished_job: Callable[[Process, list[Ack | AckMany]], None]) -> None:
    """Patch `Dispatcher` permanently, to report each process that acknowledges or gets a queue item.

    `calls.py` does not see the acknowledgements that a client sends in the background.
    """
    on_response = Dispatcher.on_response
    # `get` only lends its item until the next request confirms it: after an earlier crash, it is redelivered.
    borrowers: set[Dispatcher] = set()

    def watched_response(dispatcher: Dispatcher, sequence: int, code: int, payload: Any) -> None:
        call, process = dispatcher.session.state.find(sequence), current_process()
        if call is not None and process is not None:
            applied = getattr(call.operation, "changes", [call.operation]) if code == Code.OK else []
            acks: list[Ack | AckMany] = [change for change in applied if isinstance(change, Ack)]
            if applied and isinstance(call.operation, AckMany) and len(payload) < len(call.operation.fences):
                acks.append(call.operation)
            if acks or dispatcher in borrowers:
                borrowers.discard(dispatcher)
                on_finished_job(process, acks)
            if any(change.lends for change in applied):
                borrowers.add(dispatcher)
        on_response(dispatcher, sequence, code, payload)

    setattr(Dispatcher, "on_response", watched_response)  # noqa: B010
