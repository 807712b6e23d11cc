"""Planted bugs in fencing. The rules are the invariants of `raftcoord.client.fencing`."""

import math
from collections.abc import Iterator
from typing import Any

from raftcoord.client.fencing import context, fence, locks, tokens, writes
from raftcoord.client.fencing.claims import ClaimFence
from raftcoord.client.fencing.locks import LockFence
from raftcoord.client.lease_handle import LeaseHandle
from raftcoord.machine.context import Context
from raftcoord.objects.queue.handles import claim_handle, work
from tests.simulation.broken.registry import patched, variant

# Fenced writes.


@variant
def fencing_is_off() -> Iterator[None]:
    """A client ignores its fences, and sends a lost holder's write in its next session."""
    with patched(writes, for_write=lambda *arguments: ()):
        yield


@variant
def locks_are_unfenced_by_default() -> Iterator[None]:
    """A lock fences its holder's writes only if it has `fenced=True`."""
    with patched(LeaseHandle, _is_fenced_by_default=False):
        yield


@variant
def fence_checked_only_by_client() -> Iterator[None]:
    """A client checks a fenced lock before a write, but does not bind the write to the lock's session."""

    async def broken(core: Any, operation: Any, *arguments: Any) -> Any:
        writes.for_write(core, operation)
        return await core.dispatcher.request(operation, *arguments)

    with patched(writes, request=broken):
        yield


@variant
def release_overtakes_pipeline() -> Iterator[None]:
    """A fenced lock is released before the holder's pipelined writes are sent."""
    with patched(writes, for_buffered_write=lambda core, flush: writes.for_write(core)):
        yield


# Rule 1: a lost lock stops its client.


@variant
def lost_lock_fences_only_its_holder() -> Iterator[None]:
    """After the loss of a lock, a task that started before the grant can still write."""
    stops_client = LockFence.stops_client

    def broken(self: LockFence, core: Any, *, takes: bool) -> bool:
        return stops_client(self, core, takes=takes) and (takes or self.is_holder_calling())

    with patched(LockFence, stops_client=broken):
        yield


@variant
def takes_ignore_lost_locks() -> Iterator[None]:
    """A client takes items between the loss of a lock and its release."""
    stopping_lock = locks.stopping_lock
    with patched(
        locks, stopping_lock=lambda core, takes: None if takes else stopping_lock(core, takes=False)
    ):
        yield


# Rule 2: a grouped claim fences its job.


@variant
def reading_a_claim_does_not_fence() -> Iterator[None]:
    """A claim fences the task that receives it, but not another task that reads it."""
    take_up = claim_handle.take_up

    def broken(claim: ClaimFence | None, owner: Any) -> None:
        if claim is None or claim.hold.owner is owner():
            take_up(claim, owner)

    with patched(claim_handle, take_up=broken):
        yield


@variant
def running_a_claim_does_not_fence() -> Iterator[None]:
    """A handler of `work` is fenced only once it reads its claim."""
    with patched(ClaimFence, run=lambda self, owner: None):
        yield


@variant
def ended_claim_keeps_fencing() -> Iterator[None]:
    """A claim still fences the task that has requeued or rejected its item."""
    with patched(ClaimFence, put_down=lambda self: None, is_owner_calling=lambda self: False):
        yield


# Rule 3: fences follow the code.


@variant
def pool_calls_lose_fences() -> Iterator[None]:
    """A call of a `ThreadPoolExecutor` starts without the fences of the code that has submitted it."""
    with patched(context, for_pool_call=lambda: context.Fencing()):
        yield


# Rule 4: leftovers stay refused.


@variant
def failed_job_frees_its_leftovers() -> Iterator[None]:
    """A job's tasks and pool calls can write again once its item is requeued or rejected."""
    with patched(ClaimFence, on_end=ClaimFence.lift):
        yield


@variant
def lost_lock_frees_its_leftovers() -> Iterator[None]:
    """A holder's tasks and pool calls can write again once it has released the lost lock."""
    leave = LockFence.leave

    def broken(self: LockFence) -> None:
        leave(self)
        self.lift()

    with patched(LockFence, leave=broken):
        yield


@variant
def acknowledged_job_keeps_fencing() -> Iterator[None]:
    """A job's tasks and pool calls are refused even after its acknowledgement."""
    with patched(ClaimFence, on_released=lambda self: None):
        yield


# Rule 5: shared leftovers are freed.


@variant
def shared_task_stays_fenced() -> Iterator[None]:
    """A leftover stays fenced although its error has failed a later job."""
    with patched(work, free_shared_task=lambda error, job: False):
        yield


@variant
def shared_task_costs_a_delivery() -> Iterator[None]:
    """A shared leftover is freed, but `work` counts the delivery of the job that it has failed."""

    def broken(error: BaseException, job: Any) -> bool:
        fence.free_shared_task(error, job)
        return False

    with patched(work, free_shared_task=broken):
        yield


@variant
def retrying_leftover_stays_fenced() -> Iterator[None]:
    """A leftover that swallows its errors is never freed."""
    with patched(fence, SHARED_AFTER_S=math.inf):
        yield


@variant
def retrying_leftover_freed_early() -> Iterator[None]:
    """A leftover that swallows its errors is freed after half a minute."""
    with patched(fence, SHARED_AFTER_S=30):
        yield


# The tokens of a fenced write, from cluster version 11.


@variant
def fenced_write_has_no_tokens() -> Iterator[None]:
    """The client sends a job's write without the token of its claim."""
    with patched(tokens, ranges_of=lambda fences: ()):
        yield


@variant
def fenced_write_tokens_unchecked() -> Iterator[None]:
    """The replicas apply a fenced write without checking its tokens."""
    with patched(Context, check_guards=lambda self, session, guards: None):
        yield


@variant
def fenced_waiter_tokens_unchecked() -> Iterator[None]:
    """The replicas check the tokens of a call when it starts to wait, but not when they serve it."""
    with patched(Context, check_waiter=lambda self, waiter: None):
        yield
