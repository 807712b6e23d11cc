"""One thread of calls of one client process: how a call is made and its outcome recorded.

What the calls are is in `kinds/`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, Hashable, Mapping
from typing import Any, Final, Protocol, TypeAlias

from raftcoord.client.session.dispatcher import CANCEL_GRACE_S
from raftcoord.protocol.errors import (
    AccessDenied,
    AuthenticationFailed,
    CallTimeout,
    ClientClosed,
    LimitReached,
    NotApplied,
    NotConnected,
    RaftcoordError,
    Rejected,
    SessionLost,
    StoreFull,
    UnsupportedVersion,
)
from raftcoord.testing.simulation.client_objects import ClientObjects
from raftcoord.testing.simulation.records import Outcome, Record
from raftcoord.testing.simulation.scenarios.scenario import ClientPlan, Step
from raftcoord.testing.world.process import SimClock
from raftcoord.testing.world.programs import use_threads_of
from raftcoord.testing.world.violation import Violation

DEFAULT_TIMEOUT_MS_MIN: Final = 3000  # the least that a call without a timeout of its own may take
_SHORT_TIMEOUT_CALLS: Final = frozenset(
    {"ttl", "join", "pass_on", "watch_folder"}
)  # calls that name a shorter one
_WAITS_FOR_GRANTS: Final = frozenset(
    {"acquire", "acquire_read", "acquire_write", "acquire_many", "acquire_lease", "claim", "take"}
)
TIMEOUT_TOLERANCE: Final = 1.3  # times as long as the timeout of a call
CALLS_AFTER_HEAL: Final = 5  # of each thread: enough to see that everything works again


class Host(Protocol):
    """What a caller asks of the host that it runs on."""

    name: str
    plan: ClientPlan
    positions: list[int]  # of each thread: how many steps were begun
    is_winding_down: bool
    notes: dict[Hashable, Any]  # as on its disk: they outlive its processes

    cancel_on_response: set[asyncio.Future[Any]]  # cancelled in the moment in which they are answered

    clock: SimClock

    @property
    def now(self) -> float: ...

    @property
    def session_id(self) -> int | None: ...

    @property
    def on_return(self) -> Callable[[Record], None]: ...

    def new_record(self, thread: int, kind: str, name: str, argument: Any) -> Record: ...

    def cancel_after_heal(self, task: asyncio.Future[Any]) -> None: ...

    def fail(self, violation: Violation) -> None: ...

    def kill(self) -> None: ...


class Caller:
    """One thread of calls.

    Args:
        work: what each kind of step does.
        waits: the kinds whose calls get the timeout of the step.
    """

    def __init__(
        self,
        host: Host,
        objects: ClientObjects,
        thread: int,
        work: Mapping[str, Work],
        waits: Container[str] = (),
    ) -> None:
        self.host, self.objects, self.thread = host, objects, thread
        self._work, self._waits = work, waits

    async def run(self) -> None:
        """Make the calls that are left, one after the other."""
        host, steps = self.host, self.host.plan.threads[self.thread]
        use_threads_of(self.objects.program)
        remaining = len(steps)
        while host.positions[self.thread] < len(steps) and remaining:
            remaining = min(remaining, CALLS_AFTER_HEAL) - 1 if host.is_winding_down else remaining
            position = host.positions[self.thread]
            host.positions[self.thread] += 1
            step = steps[position]
            await asyncio.sleep(step.think_ms / 1000)
            value = f"{host.name}.{self.thread}.{position}".ljust(step.size, "-")
            await self._work[step.kind](self, step, value)

    async def call(self, step: Step, kind: str, argument: Any, work: Awaitable[Any]) -> Record:
        """Make one call and record it; its result is in the record."""
        record = self.host.new_record(self.thread, kind, step.name, argument)
        task = asyncio.ensure_future(work)
        if step.cancel_at_answer:
            self.host.cancel_on_response.add(task)
        cancel_timer: asyncio.TimerHandle | None = None
        if step.cancel_ms is not None:
            cancel_timer = asyncio.get_running_loop().call_later(step.cancel_ms / 1000, task.cancel)
        if step.is_patient:
            self.host.cancel_after_heal(task)
        try:
            await self._record_outcome(step, record, task)
        finally:
            if cancel_timer is not None:
                cancel_timer.cancel()
        self._finish_record(record)
        return record

    async def call_inline(self, step: Step, kind: str, argument: Any, work: Awaitable[Any]) -> Record:
        """Make one call in the caller's own task, and without giving it up."""
        record = self.host.new_record(self.thread, kind, step.name, argument)
        await self._record_outcome(step, record, work)
        self._finish_record(record)
        return record

    async def _record_outcome(self, step: Step, record: Record, work: Awaitable[Any]) -> None:
        now, leaps = asyncio.get_running_loop().time, self.host.clock.jumps
        started_at = now()
        try:
            record.result = await work
            record.outcome = Outcome.OK
        except (CallTimeout, NotConnected) as error:
            record.outcome = Outcome.FAILED
            self._check_no_early_timeout(step, record, now() - started_at, error)
            if leaps == self.host.clock.jumps:
                self._check_timeout(step, record, now() - started_at)
        except ClientClosed:
            record.outcome = Outcome.UNKNOWN
            if record.call_at > self.host.notes.get("closed", -1):
                self.fail("no call gives up early", f"{record} has found a closed client")
        except UnsupportedVersion:  # the cluster was not upgraded yet
            record.outcome = Outcome.FAILED
        except StoreFull:
            record.outcome, record.hit_store_full = Outcome.FAILED, True
        except (NotApplied, LimitReached, AuthenticationFailed, AccessDenied):
            record.outcome = Outcome.FAILED
        except Rejected as error:
            record.outcome, record.result = Outcome.OK, error
        except SessionLost as error:
            record.outcome = Outcome.UNKNOWN
            self._check_session(step, record, error)
        except (RaftcoordError, asyncio.CancelledError):
            record.outcome = Outcome.UNKNOWN

    def _check_no_early_timeout(self, step: Step, record: Record, elapsed_s: float, error: Exception) -> None:
        """A call that nobody answers is repeated until its timeout."""
        allowed_ms = min(
            step.timeout_ms or DEFAULT_TIMEOUT_MS_MIN, self.host.plan.timeout_ms, DEFAULT_TIMEOUT_MS_MIN
        )
        is_patient = step.timeout_ms != 0 and record.kind not in _SHORT_TIMEOUT_CALLS
        if is_patient and elapsed_s < 0.9 * allowed_ms / 1000:
            self.fail("no call gives up early", f"{record} ended after {elapsed_s:.3f} s: {error!r}")

    def _check_session(self, step: Step, record: Record, error: Exception) -> None:
        """A call that waits goes on in the next session, unless its caller held something in the old one."""
        task, client = asyncio.current_task(), self.objects.client
        has_lost = any(hold.owner is task and not hold.is_alive() for hold in self.objects.holds())
        waits = record.kind in _WAITS_FOR_GRANTS and step.timeout_ms != 0 and not self.objects.is_synchronous
        if waits and not has_lost and not client.closed:
            self.fail("waits outlast sessions", f"{record} ended with its session: {error!r}")

    def _check_timeout(self, step: Step, record: Record, elapsed_s: float) -> None:
        """A call that consists of several has one timeout for all of them."""
        allowed_s = TIMEOUT_TOLERANCE * (step.timeout_ms or 0) / 1000 + CANCEL_GRACE_S
        if step.kind in self._waits and step.timeout_ms and elapsed_s > allowed_s:
            self.fail("no call outlasts its timeout", f"{record} ended after {elapsed_s:.3f} s")

    def _finish_record(self, record: Record) -> None:
        record.return_at = self.host.now
        record.session = self.host.session_id
        self.host.on_return(record)

    def fail(self, invariant: str, text: str) -> None:
        """A promise is broken: end the run."""
        self.host.fail(Violation(invariant, f"{self.host.name}: {text}"))


Work: TypeAlias = Callable[[Caller, Step, str], Awaitable[None]]  # with a value that is its own


def step_timeout_s(step: Step) -> float | None:
    """Return the timeout of a step."""
    return None if step.timeout_ms is None else step.timeout_ms / 1000
