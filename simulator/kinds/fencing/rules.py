"""Workload and oracle for the five rules of fencing. Only the scenario `fencing_rules` uses them.

Holders and jobs write through a `Delegate`. A write that needs a grant stores the grant's fencing token, so
the model knows whether it was stale when the log applied it, even if its caller never learns the outcome.
A client runs one step at a time, so no other lost lock can explain a refusal.

Checked invariants, with the rules that they cover:
  1. No write takes effect after its grant has ended (rules 1 to 3).
  2. A client takes no item between the loss of a lock and its release (rule 1).
  3. A leftover of a lost lock or an unacknowledged job is refused, for a minute if it retries (rules 4, 5).
  4. No write is refused under a grant that is then released or acknowledged. Afterwards, the holder can write
     however the grant has ended, and its leftovers can write if it has ended well (rules 1 to 4).
  5. A leftover is freed after a minute of refusals, or once it has failed a later job. That job is not
     dead-lettered (rule 5).
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Any, Final

from raftcoord import LockLost, RaftcoordError, aio
from raftcoord.objects.variable import operations as ops
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.values import pack_name, unpack_value
from raftcoord.testing.world.violation import Violation
from simulator.caller import Caller, step_timeout_s
from simulator.kind import Call, Kind
from simulator.kinds.fencing.delegates import Action, Delegate, Place, attempt
from simulator.model.store import Model, ObjectKind
from simulator.records import History, Record
from simulator.scenarios.scenario import Step

_GUARDED: Final = "guarded by a grant"  # a variable; each value is [fencing token, description]
_TIME_LIMIT_S: Final = 0.3
_WAIT_S: Final = 0.4  # of a call that waits under a claim
_WRITES: Final = 3  # under one grant
_LATER_JOBS: Final = 4
_SHARED_AFTER_S: Final = 60
_RETRY_S: Final = 2  # between the writes of a leftover that retries

type _Ending = Callable[[aio.Claim[str]], Awaitable[object]]


class GuardedWrites(ObjectKind):
    """Collects the writes that the log has applied without their grant (invariant 1)."""

    prefix = tag = "guarded"
    has_objects = False

    def __init__(self, store: Model) -> None:
        super().__init__(store)
        self.stale: list[str] = []

    def names(self) -> Iterable[bytes]:
        return ()

    def on_written(self, operation: Operation[Any]) -> None:
        if isinstance(operation, ops.Set) and operation.name == pack_name(_GUARDED):
            fence, description = unpack_value(operation.value)
            # Not `Model.fences`, which keeps the claims that have timed out or were skipped.
            if all(hold.fence.value != fence for kind in self.store.kinds.values() for hold in kind.held()):
                self.stale.append(f"{description} took effect after grant {fence} had ended")


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterable[History]:
    if stale := model.of(GuardedWrites).stale:
        raise Violation("no stale write", stale[0])
    return ()


def _write(api: Any, client: Any) -> Any:
    """Make a write that needs no grant."""
    return api.Variable("unguarded", client).add()


def _take(api: Any, client: Any) -> Any:
    return api.Queue("always ready", client=client).get(0.1)


class _Holder:
    """The checks of one step, whose task gets a lock or a claim."""

    def __init__(self, caller: Caller, step: Step, value: str) -> None:
        self._caller, self._step, self._value = caller, step, value
        self.place = Place(step.count)
        self._refusal: LockLost | None = None

    @contextlib.asynccontextmanager
    async def granted[T](self, request: Callable[[], Awaitable[T]]) -> AsyncIterator[tuple[T, Delegate]]:
        """Request a grant, and start the step's delegate before or after that, as its place requires."""
        delegate = Delegate(self._caller.objects.program, self.place)
        if self.place is Place.OTHER_TASK:
            async with delegate:
                yield await request(), delegate
        else:
            result = await request()
            async with delegate:
                yield result, delegate

    async def attempt(self, action: Action) -> Any:
        return await attempt(self._caller.objects.program, action)

    async def write_under(self, fence: int, delegate: Delegate) -> None:
        """Write during the step's holding time, and carry on after errors."""
        value = [fence, f"the write of {self._value} from its {self.place.name}"]
        for _ in range(_WRITES):
            await asyncio.sleep(self._step.hold_ms / 1000 / _WRITES)
            result = await delegate.run(lambda api, client: api.Variable(_GUARDED, client).set(value))
            if isinstance(result, LockLost):
                self._refusal = result

    async def check_ended_well(self, delegate: Delegate) -> None:
        """Check invariant 4 after a confirmed release or acknowledgement."""
        self.check_not_refused(self._refusal, "although its grant was held")
        self.check_not_refused(await delegate.run(_write), "after its grant had ended well")

    async def check_leftover(self, delegate: Delegate) -> None:
        """Check invariants 3 and 4 after the loss of a lock, or a job that was not acknowledged."""
        self.check_not_refused(await self.attempt(_write), "in the holder, which had ended its grant")
        if self.place in (Place.CHILD_TASK, Place.POOL_CALL):
            for _ in range(2):  # one refusal frees nothing
                self.check_refused(await delegate.run(_write))

    def check_refused(self, result: object) -> None:
        if not isinstance(result, RaftcoordError):
            self._caller.fail(
                "no stale write", f"the leftover {self.place.name} of {self._value} has written"
            )

    def check_not_refused(self, result: object, when: str) -> None:
        if isinstance(result, LockLost):
            text = f"a write of {self._value} ({self.place.name}) was refused {when}: {result}"
            self._caller.fail("healthy writes succeed", text)


def _is_lost(lock: aio.Lock) -> bool:
    try:
        return not lock.fence
    except LockLost:
        return True


async def _hold_lock(caller: Caller, step: Step, value: str) -> None:
    holder, lock = _Holder(caller, step, value), aio.Lock(step.name, caller.objects.client)

    async def work() -> None:
        await aio.Queue[str]("always ready", client=caller.objects.client).put(value)
        async with holder.granted(lambda: lock.acquire(timeout=step_timeout_s(step))) as (is_held, delegate):
            if is_held:
                await hold(delegate)

    async def hold(delegate: Delegate) -> None:
        with contextlib.suppress(LockLost):
            await holder.write_under(lock.fence, delegate)
        if _is_lost(lock) and not isinstance(item := await delegate.run(_take), RaftcoordError):
            caller.fail("a lost lock takes no item", f"the {holder.place.name} of {value} took {item!r}")
        try:
            await lock.release()
        except LockLost:
            await holder.check_leftover(delegate)
            if holder.place is Place.OTHER_TASK:
                holder.check_not_refused(await delegate.run(_write), "after the release of the lost lock")
        else:
            await holder.check_ended_well(delegate)

    await caller.call(step, step.kind, None, work())


def _failing_with(error: type[Exception]) -> _Ending:
    return lambda claim: claim.nack(0, reason=error("the job has failed"))


_UNACKNOWLEDGED: Final[dict[str, _Ending]] = {
    "snooze": lambda claim: claim.snooze(0),
    "reject": lambda claim: claim.reject("never"),
    "timeout": _failing_with(TimeoutError),
    "error": _failing_with(ValueError),
}


def _jobs(caller: Caller, step: Step) -> aio.Queue[str]:
    client = caller.objects.client
    return aio.Queue[str](
        step.name, client=client, retry_delay=0, time_limit=_TIME_LIMIT_S, dead_letter="dead"
    )


async def _run_job(caller: Caller, step: Step, value: str) -> None:
    """Claim a grouped item, write, and end the claim as the step's kind says."""
    holder, jobs = _Holder(caller, step, value), _jobs(caller, step)
    ending = _UNACKNOWLEDGED.get(step.kind.removeprefix("fenced_job_"))

    async def work() -> None:
        await jobs.put(value, group="only")
        async with holder.granted(lambda: jobs.claim(step_timeout_s(step))) as (claim, delegate):
            if holder.place is Place.OTHER_TASK:  # only reading the claim fences it
                await delegate.run(lambda api, client: claim.value)
            await run(claim, delegate)

    async def run(claim: aio.Claim[str], delegate: Delegate) -> None:
        with contextlib.suppress(LockLost):
            await holder.write_under(claim.fence, delegate)
        try:
            await (claim.ack() if ending is None else ending(claim))
        except LockLost:
            await holder.check_leftover(delegate)
        else:
            await (holder.check_ended_well(delegate) if ending is None else holder.check_leftover(delegate))

    await caller.call(step, step.kind, None, work())


async def _skip_job(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, step.kind, None, _jobs(caller, step).skip("only"))


async def _wait_under_claim(caller: Caller, step: Step, value: str) -> None:
    """Let a fenced put, get, claim or take wait, revoke its grant, and then let the call be served."""
    client, program = caller.objects.client, caller.objects.program
    jobs, other = aio.Queue[str](value, client=client), aio.Queue[str](f"{value} other", 1, client=client)
    limit = aio.RateLimit(value, 1, per=_WAIT_S / 2, client=client)
    prepare, wait, unblock = (
        (lambda: other.put(value, 0), lambda: other.put(value, _WAIT_S), lambda: other.get(_WAIT_S)),
        (other.qsize, lambda: other.get(_WAIT_S), lambda: other.put(value, 0)),
        (lambda: other.put(value, 0, delay=_WAIT_S / 2), lambda: other.claim_many(2, _WAIT_S), other.qsize),
        (lambda: limit.acquire(timeout=0), lambda: limit.acquire(timeout=_WAIT_S), other.qsize),
    )[step.count - 1]

    is_job = step.count != 3  # a claim fences no further claim, but a semaphore does

    def revoke(api: Any, client: Any) -> Any:
        return jobs.skip("only", drop=True) if is_job else api.Semaphore(1, value, client=client).delete()

    async def intervene() -> None:
        await asyncio.sleep(_WAIT_S / 4)
        await attempt(program, revoke)
        await attempt(program, lambda api, client: unblock())

    async def work() -> None:
        await prepare()
        await jobs.put(value, group="only")
        intervention = asyncio.create_task(intervene())  # it starts first, so it inherits no fence
        semaphore = aio.Semaphore(1, value, client=client, fenced=True)
        try:
            async with jobs.claim(step_timeout_s(step)) if is_job else semaphore:
                await wait()
        finally:
            await intervention
            await attempt(program, lambda api, client: other.delete())

    await caller.call(step, step.kind, None, work())


async def _retry_as_leftover(caller: Caller, step: Step, value: str) -> None:
    """Fail a job whose delegate then retries a write, and swallows the errors (invariants 3 and 5)."""
    holder, jobs = _Holder(caller, step, value), aio.Queue[str](value, client=caller.objects.client)

    async def work() -> None:
        await jobs.put(value, group="only")
        async with holder.granted(lambda: jobs.claim(step_timeout_s(step))) as (claim, delegate):
            await claim.nack()
            for elapsed_s in range(0, _SHARED_AFTER_S + 3 * _RETRY_S, _RETRY_S):
                result = await delegate.run(_write)
                if elapsed_s < _SHARED_AFTER_S - _RETRY_S:
                    holder.check_refused(result)
                await asyncio.sleep(_RETRY_S)
            holder.check_not_refused(result, "after more than a minute of refusals")

    await caller.call(step, step.kind, None, work())


async def _share_delegate(caller: Caller, step: Step, value: str) -> None:
    """Run jobs that all write through the first job's delegate. Only that job fails (invariant 5)."""
    client, program = caller.objects.client, caller.objects.program
    failed = f"{value} failed"
    jobs = aio.Queue[int](value, client=client, deliveries_max=1, dead_letter=failed)
    shared: list[Delegate] = []
    errors: list[RaftcoordError] = []

    async def work() -> None:
        async def handle(claim: aio.Claim[int]) -> None:
            if not shared:
                shared.append(await stack.enter_async_context(Delegate(program, Place(step.count))))
            if isinstance(result := await shared[0].run(_write), RaftcoordError):
                errors.append(result)
                raise result
            if claim.value == 0:
                raise TimeoutError if step.hold_ms else ValueError

        for number in range(1 + _LATER_JOBS):
            await jobs.put(number, group=number)
        session = client.session_id
        async with contextlib.AsyncExitStack() as stack:
            await jobs.work(handle, timeout=0.2)
        dead = [item.value async for item in aio.Queue[int](failed, client=client).items() if item.value]
        if client.session_id != session or not all(isinstance(error, LockLost) for error in errors):
            return  # a fault may have cost a delivery
        if dead:
            caller.fail("healthy jobs are not dead-lettered", f"jobs {dead} of {value} are: {errors[:1]}")
        if not errors:
            caller.fail("no stale write", f"the leftover of the first job of {value} was never refused")
        if len(errors) > 1:
            caller.fail("healthy writes succeed", f"{value} failed {len(errors)} later jobs: {errors[-1]}")

    await caller.call(step, step.kind, None, work())


JOB_CALLS: Final = tuple(f"fenced_job_{ending}" for ending in ("ack", *_UNACKNOWLEDGED))
CALLS: Final = (
    Call("fenced_holder", 1, _hold_lock),
    *(Call(name, 1, _run_job) for name in JOB_CALLS),
    Call("skip_fenced_job", 1, _skip_job),
    Call("fenced_wait", 1, _wait_under_claim),
    Call("retrying_leftover", 1, _retry_as_leftover),
    Call("shared_delegate", 1, _share_delegate),
)
KIND: Final = Kind(models=(GuardedWrites,), themes=(), check=_check)
