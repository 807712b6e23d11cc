"""Workload executor: makes the calls of one client thread and records their outcomes.

The calls themselves are defined in `kinds/`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container, Hashable, Mapping
from typing import Any, Final, Protocol, TypeAlias

from msgspec.structs import replace

from raftcoord.client.fencing import context as fencing
from raftcoord.client.timeouts import CANCEL_GRACE_S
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
from raftcoord.testing.world.process import SimClock
from raftcoord.testing.world.violation import Violation
from simulator.checks.negative_results import NegativeResults
from simulator.client_objects import ClientObjects
from simulator.programs import use_threads_of
from simulator.records import Outcome, Record
from simulator.scenarios.scenario import ClientPlan, Step

DEFAULT_TIMEOUT_MS_MIN: Final = 3000  # lower bound for the timeout of a call that sets none
# These calls set a shorter timeout themselves.
_SHORT_TIMEOUT_CALLS: Final = frozenset(
    {"ttl", "join", "pass_on", "watch_folder", "reserve_enqueue", "reserve_transact", "fenced_wait"}
)
_WAITS_FOR_GRANTS: Final = frozenset(
    {"acquire", "acquire_read", "acquire_write", "acquire_many", "acquire_lease", "claim", "take"}
)
# In an outage, these raise only after one more read with the client's default timeout.
_ASKS_ONCE_MORE: Final = frozenset({"event_wait", "latch_wait"})
TIMEOUT_TOLERANCE: Final = 1.3  # factor by which a call may overrun its timeout
_OVERRUN_MS_MIN: Final = 1  # for the simulated CPU time of a call's event loop iterations
CALLS_AFTER_HEAL: Final = 5  # per thread; enough to show that the cluster has recovered


class Host(Protocol):
    """The interface that a `Caller` needs from its client host."""

    name: str
    plan: ClientPlan
    positions: list[int]  # the number of steps that each thread has started
    is_winding_down: bool
    notes: dict[Hashable, Any]  # survives process restarts, like a file on disk

    cancel_on_response: set[asyncio.Future[Any]]  # tasks to cancel as soon as their response arrives

    clock: SimClock
    negative_results: NegativeResults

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
    """Executes one thread of a `ClientPlan`.

    Args:
        work: the implementation of each step kind.
        waits: the step kinds whose calls use the step's timeout.
    """

    def __init__(
        self,
        host: Host,
        objects: ClientObjects,
        thread: int,
        work: Mapping[str, Work],
        waits: Container[str] = (),
    ) -> None:
        self.host = host
        self.objects = objects
        self.thread = thread
        self._work, self._waits = work, waits
        self._timeout_started_at = 0.0

    async def run(self) -> None:
        """Execute the thread's remaining steps in order."""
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
            # A step ends its claims in other tasks, so those that it has read would refuse the next writes.
            fencing.current.set(replace(fencing.current.get(), received=(), tally=None))

    async def call(self, step: Step, kind: str, argument: Any, work: Awaitable[Any]) -> Record:
        """Make a call in its own task, which the step may cancel, and return the completed record."""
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
        """Like `call`, but in the current task and without cancellation."""
        record = self.host.new_record(self.thread, kind, step.name, argument)
        await self._record_outcome(step, record, work)
        self._finish_record(record)
        return record

    def start_timeout(self) -> None:
        """Count the timeout of the current call from now."""
        self._timeout_started_at = asyncio.get_running_loop().time()

    async def _record_outcome(self, step: Step, record: Record, work: Awaitable[Any]) -> None:
        now, leaps = asyncio.get_running_loop().time, self.host.clock.jumps
        started_at = now()
        try:
            record.result = await work
            record.outcome = Outcome.OK
        except (CallTimeout, NotConnected) as error:
            record.outcome, record.was_not_ready = Outcome.FAILED, not isinstance(error, NotConnected)
            self._check_no_early_timeout(step, record, now() - started_at, error)
            if leaps == self.host.clock.jumps:
                self._check_timeout(step, record, now() - max(started_at, self._timeout_started_at))
        except ClientClosed:
            record.outcome = Outcome.UNKNOWN
            if record.call_at > self.host.notes.get("closed", -1):
                self.fail("no call gives up early", f"{record} failed with ClientClosed")
        except UnsupportedVersion:  # the cluster has not been upgraded yet
            record.outcome = Outcome.FAILED
        except StoreFull:
            record.outcome, record.hit_store_full = Outcome.FAILED, True
        except NotApplied, LimitReached, AuthenticationFailed, AccessDenied:
            record.outcome = Outcome.FAILED
        except Rejected as error:
            record.outcome, record.result = Outcome.OK, error
        except SessionLost as error:
            record.outcome = Outcome.UNKNOWN
            self._check_session(step, record, error)
        except RaftcoordError, asyncio.CancelledError:
            record.outcome = Outcome.UNKNOWN
        if self.host.negative_results.is_unfounded(step, record, started_at):
            self.fail("negative results", f"{record} says that its object was not ready, but no leader did")

    def _check_no_early_timeout(self, step: Step, record: Record, elapsed_s: float, error: Exception) -> None:
        """Check that an unanswered call was retried until its timeout."""
        allowed_ms = min(
            step.timeout_ms or DEFAULT_TIMEOUT_MS_MIN, self.host.plan.timeout_ms, DEFAULT_TIMEOUT_MS_MIN
        )
        is_batch_get = record.kind == "drain" and step.kind not in self._waits
        if is_batch_get and str(error).startswith("nothing was taken: the lost "):
            return  # a call that must not block does not wait for the release of a lost lock
        is_patient = step.timeout_ms != 0 and record.kind not in _SHORT_TIMEOUT_CALLS
        if is_patient and elapsed_s < 0.9 * allowed_ms / 1000:
            self.fail("no call gives up early", f"{record} gave up after only {elapsed_s:.3f} s: {error!r}")

    def _check_session(self, step: Step, record: Record, error: Exception) -> None:
        """Check that a waiting call fails with its session only if the caller lost a grant with it."""
        task, client = asyncio.current_task(), self.objects.client
        has_lost = any(hold.owner is task and not hold.is_alive() for hold in self.objects.holds())
        waits = record.kind in _WAITS_FOR_GRANTS and step.timeout_ms != 0 and not self.objects.is_synchronous
        if waits and not has_lost and not client.closed:
            self.fail("waits outlast sessions", f"{record} failed when its session ended: {error!r}")

    def _check_timeout(self, step: Step, record: Record, elapsed_s: float) -> None:
        """Check that a call kept its timeout, even if it consists of several requests."""
        timeout_ms = step.timeout_ms or 0
        if record.kind in _ASKS_ONCE_MORE:
            timeout_ms += self.host.plan.timeout_ms
        allowed_s = max(TIMEOUT_TOLERANCE * timeout_ms, timeout_ms + _OVERRUN_MS_MIN) / 1000 + CANCEL_GRACE_S
        if step.kind in self._waits and step.timeout_ms and elapsed_s > allowed_s:
            self.fail("no call outlasts its timeout", f"{record} timed out only after {elapsed_s:.3f} s")

    def _finish_record(self, record: Record) -> None:
        record.return_at = self.host.now
        record.session = self.host.session_id
        self.host.on_return(record)

    def fail(self, invariant: str, text: str) -> None:
        """Fail the run with a violation of `invariant`."""
        self.host.fail(Violation(invariant, f"{self.host.name}: {text}"))


Work: TypeAlias = Callable[[Caller, Step, str], Awaitable[None]]  # the str is a value unique to the step


def step_timeout_s(step: Step) -> float | None:
    """Return the step's timeout in seconds, or None if it has no timeout."""
    return None if step.timeout_ms is None else step.timeout_ms / 1000
