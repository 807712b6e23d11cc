"""Planted bugs in rate limits."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from raftcoord.machine.object_kind import ObjectKind
from raftcoord.machine.outcome import DONE
from raftcoord.objects.limit.state import RateLimit, RateLimits
from simulator.kinds.limit import Limit
from tests.simulation.broken.registry import patched, variant


@variant
def waiting_calls_consume_no_permits() -> Iterator[None]:
    """Calls that have to wait consume no permits."""
    take = RateLimit.take

    def broken(limit: Any, cost: int, from_us: int) -> int:
        return limit.full_at_us if limit.waiters else take(limit, cost, from_us)

    with patched(RateLimit, take=broken):
        yield


@variant
def cancelled_calls_keep_permits() -> Iterator[None]:
    """A cancelled call still counts towards the wait of the calls behind it."""
    with patched(RateLimits, remove_waiter=ObjectKind.remove_waiter):
        yield


@variant
def returned_permits_stay_consumed() -> Iterator[None]:
    """Permits that the client returns for a cancelled call stay consumed."""
    with patched(RateLimits, _give_back=lambda *_: DONE):
        yield


@variant
def smaller_limit_forgets_permits() -> Iterator[None]:
    """Lowering a limit forgets the permits beyond it. The model agrees, so only the history can show it."""
    change = Limit.change

    def broken(limit: Any, turns: int, per_us: int, now_us: int) -> None:
        change(limit, turns, per_us, now_us)
        limit.empty_us -= limit.overdrawn_until_us - now_us
        limit.overdrawn_until_us = now_us

    with patched(RateLimit, reconfigure=RateLimit.reconfigure_capped), patched(Limit, change=broken):
        yield
