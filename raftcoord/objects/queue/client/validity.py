"""What a client knows about each of its claims, and how it learns that a claim was revoked.

A claim is *revoked* when it times out or is taken back. The cluster does not notify its holder, so the client
learns that from a rejected request, or by listing the queue's claims.

Invariants:
  1. A claim is reported as revoked at most once, and only if the cluster has confirmed it, or if this client
     has given the item back.
  2. Checking a claim that is still held writes nothing to the log.
  3. An unstarted claim is either started or given back, whichever removes it from `waiting` first. That step
     is atomic, so a worker's thread needs no lock.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import math
from collections.abc import Callable, Sequence
from typing import Any, Final

from raftcoord.client.client import AsyncClientBase
from raftcoord.client.holdings import Hold, Holdings
from raftcoord.client.logs import get_logger
from raftcoord.client.session.interface import SessionAccess
from raftcoord.objects.queue.client.last_failure import nack_operation
from raftcoord.objects.queue.operations import (
    REVOKED,
    Ack,
    Claims,
    Extend,
    ListedClaim,
    Nack,
    Reason,
    Unclaim,
)
from raftcoord.protocol.errors import Code, LockLost, RaftcoordError
from raftcoord.protocol.operation import Operation

logger = get_logger(__name__)

POLL_S: Final = 1.0
_FIRST_POLL_S: Final = 0.2  # a short job needs no poll
_EXPIRY_LAG_S: Final = 0.05  # until the leader has revoked a claim whose time is up
_POLL_BYTES_PER_S: Final = 200_000  # a listing contains the items, so large items are polled less often
_WAS_REVOKED: Final = (
    "timed out or was taken back, so its delivery counts as failed; catch LockLost to keep the worker "
    "running, and extend a long job's claim before its limit"
)


class ClaimState(Holdings):
    """The record of one claim, which outlives its `Claim`. Use it on the event loop, unless noted otherwise.

    Only rarely set attributes default to class attributes. Setting one can give the instance its own dict,
    which is another object for the garbage collector.
    """

    # Set when the item is granted.
    __slots__ = ("client", "hold")
    client: AsyncClientBase
    hold: Hold

    revocation: str | None = None  # why the claim ended before its session
    on_revoked: Callable[[], object] | None = None  # stops a guarded block
    is_void = False  # the queue was closed
    is_watched = False

    def __init__(self, what: str, on_lost: Callable[[], object] | None) -> None:
        Holdings.__init__(self, what, on_lost)
        self.is_hidden = False  # it is in a loop's buffer, so the application is not told if it is lost
        self.is_read = False  # the application has read the item's value or headers
        self.is_entered = False  # the claim's own block has started
        self.is_finished = False  # its acknowledgement is queued or in flight
        # Only for a claim from a batch; see `backlog.py`.
        self.waiting: dict[ClaimState, bool] | None = None
        self.is_started = False
        self.limit_s: float | None = None  # None until it is known; 0 without a time limit
        self.received_at = self.extended_at = self.checked_at = 0.0

    def on_granted(self, client: AsyncClientBase, hold: Hold) -> None:
        """Record the grant. Unlike `add`, this keeps no index by owner, since a claim has a single hold."""
        self.client, self.hold = client, hold
        self._holds[hold] = None
        hold.core.call_when_lost(hold, self._on_hold_lost, hold.owner)

    @property
    def is_held(self) -> bool:
        """Whether the claim has not ended, as far as the client knows. Thread-safe."""
        return bool(self._holds) and self.revocation is None and self.hold.core.is_alive(self.hold.session)

    @property
    def is_lost(self) -> bool:
        """Whether the claim was revoked or its session has ended, so that its item may be redelivered."""
        return self.revocation is not None or not self.hold.is_alive()

    @property
    def is_untouched(self) -> bool:
        """Whether the item came in a batch, and the application has neither read nor entered it."""
        return self.waiting is not None and not (self.is_read or self.is_entered)

    @property
    def is_pending(self) -> bool:
        """Whether the claim is held, and has no block of its own that ends it."""
        return not self.is_entered and self.is_held

    def start(self) -> bool:
        """Mark the start of the work. Return False if the claim has ended (invariant 3). Thread-safe."""
        if self.waiting and self.waiting.pop(self, False):
            self.is_started = True
        return self.is_started and self.is_held

    def finish(self) -> None:
        """End the claim, and leave its acknowledgement to `acks.py` or to the closing client. Thread-safe."""
        self.is_finished = True
        self._holds.clear()
        if self.waiting:
            self.waiting.pop(self, False)

    # The interface of `Holdings`.

    def _find(self, hold: Hold | None) -> Hold:
        if not self._holds:
            return super()._find(hold)  # raises NotHolder
        if self.revocation is not None:
            raise self.lost_error(self.hold)
        return self.hold

    def remove(self, hold: Hold | None = None) -> Hold:
        if self.revocation is not None and self._holds:
            self.forget(self.hold)
            raise self.lost_error(self.hold)
        return Holdings.remove(self, hold)

    def forget(self, hold: Hold) -> None:
        if self.waiting:
            self.waiting.pop(self, False)
        if self._holds:
            self._holds.clear()
            hold.core.forget(hold)

    def lost_error(self, hold: Hold) -> LockLost:
        if self.revocation is None:
            return super().lost_error(hold)
        return LockLost(f"{self._what} {self.revocation}")

    def _on_hold_lost(self, hold: Hold) -> None:
        if self.waiting:
            self.waiting.pop(self, False)
        if not self.is_hidden:
            super()._on_hold_lost(hold)

    # Revocation.

    def revoke(self, reason: str = _WAS_REVOKED) -> None:
        """Record that the claim has ended although its session lives, and tell the application."""
        if self.revocation is None:
            self.revocation = reason
            self.hold.core.forget(self.hold)
            self._on_hold_lost(self.hold)
            if self.on_revoked is not None:
                self.on_revoked()

    async def extend(self, for_ms: int, timeout_s: float | None = None) -> tuple[int, Any]:
        """Send an `Extend`, and record what its response says about the claim. With 0, this only asks."""
        hold = self.hold
        code, payload = await hold.core.request(Extend(hold.key, hold.fence, for_ms), timeout_s, hold.session)
        if code == Code.NOT_HOLDER and self._holds:  # otherwise this client has just ended the claim
            if payload == REVOKED:
                self.revoke()
            else:
                self.is_void = True
        return code, payload

    # Requeueing.

    def uncounted_requeue(self) -> Operation[None]:
        """Return the operation that requeues the item at once. An older cluster counts the delivery."""
        if self.client._is_unsupported(Unclaim):
            return Nack(self.hold.key, self.hold.fence, 0)
        return Unclaim(self.hold.key, self.hold.fence)

    def give_back(self, why: str) -> None:
        """Requeue the item uncounted and report the claim as lost, unless it has started (invariant 3)."""
        if self.waiting and not self.hold.core.is_closing and self.waiting.pop(self, False):
            self.hold.core.background.start(self._release(self.uncounted_requeue()))
            self.revoke(f"was requeued unstarted, because {why}; catch LockLost to keep the worker running")

    def start_requeue(self, failure: Reason | None = None) -> asyncio.Task[None]:
        """Requeue a pending item in the background. After a failure, an item that was read is nacked."""
        return self.hold.core.background.start(self._requeue(failure))

    async def _requeue(self, failure: Reason | None) -> None:
        hold = self.hold
        if not self.is_pending or hold.core.is_closing:  # closing requeues the item
            return
        operation = self.uncounted_requeue()
        if failure is not None and self.is_read:
            operation = nack_operation(self.client, hold.key, hold.fence, None, failure)
        self.forget(hold)
        await self._release(operation)

    async def _release(self, operation: Operation[None]) -> None:
        try:
            await self.client.request(operation, None, session=self.hold.session)
        except RaftcoordError as error:  # the client keeps retrying until the session ends
            self.log_failed_release(error)

    def log_failed_release(self, error: RaftcoordError) -> None:
        logger.warning("release_failed object=%s error=%r", self._what, error)

    def operation_on_close(self) -> Operation[Any] | None:
        """Return what the closing client sends for this claim, before the end of its session requeues it."""
        if self.is_finished:
            return Ack(self.hold.key, self.hold.fence)
        if self.is_untouched and not self.client._is_unsupported(Unclaim):
            return self.uncounted_requeue()
        return None


def call_on_loop(core: SessionAccess, function: Callable[[], object]) -> None:
    """Schedule a call from any thread, without the caller's context. In a forked child, do nothing."""
    if not core.is_inherited:
        with contextlib.suppress(RuntimeError):  # the loop is closed, so the session will expire
            core.loop.call_soon_threadsafe(function, context=contextvars.Context())


async def check(states: Sequence[ClaimState]) -> list[ListedClaim]:
    """Ask the cluster about these claims, and return the listing of those that are held.

    Claims with consecutive fencing tokens share one read. Without a response, a claim stays as it is.
    """
    runs: list[list[ClaimState]] = []
    following = None
    for state in states:
        if (state.hold.key, state.hold.fence) != following:
            runs.append([])
        runs[-1].append(state)
        following = state.hold.key, state.hold.fence + 1
    return [claim for listed in await asyncio.gather(*map(_check_run, runs)) for claim in listed]


async def _check_run(run: list[ClaimState]) -> list[ListedClaim]:
    held: list[ListedClaim] = []
    with contextlib.suppress(RaftcoordError):
        while run:
            first, sent_at = run[0].hold, run[0].client.clock.now()
            code, page = await first.core.request(
                Claims(first.key, len(run), first.fence - 1), None, first.session
            )
            if code:
                break
            listed = {fields[0]: ListedClaim._make(fields) for fields in page[1]}
            count = len(run) if page[0] is None else max(listed) - first.fence + 1
            for state in run[:count]:
                if state.hold.fence in listed:
                    state.checked_at = sent_at
                    held.append(listed[state.hold.fence])
                elif state.is_held:
                    await state.extend(0)  # tells a revoked claim from a closed queue
            run = run[count:]
    return held


def watch(states: Sequence[ClaimState]) -> None:
    """Poll the claims of one response until they end, so that `on_lost` and `guard` act on a revocation."""
    if not states[0].client._is_unsupported(Claims):  # an older cluster revokes nothing
        for state in states:
            state.is_watched = True
        _poll_after(_FIRST_POLL_S, states)


def _poll_after(delay_s: float, states: Sequence[ClaimState]) -> None:
    def start() -> None:
        held = [state for state in states if state.is_held and not state.is_void]
        if held and not core.is_closing:
            core.background.start(_poll(held))

    core = states[0].hold.core
    if not core.is_closing:
        core.background.call_later(delay_s, start)


async def _poll(states: Sequence[ClaimState]) -> None:
    listed = await check([state for state in states if not state.is_hidden])
    pause_s = max(POLL_S, sum(len(claim.item[0]) for claim in listed) / _POLL_BYTES_PER_S)
    left_ms = min((claim.left_ms for claim in listed if claim.left_ms is not None), default=math.inf)
    _poll_after(min(pause_s, left_ms / 1000 + _EXPIRY_LAG_S), states)
