"""Planted bugs in rate limits."""

from collections.abc import Iterator
from typing import Any

from raftcoord.machine.outcome import DONE
from raftcoord.objects.limit.state import Bucket, RateLimit, RateLimits
from simulator.kinds.limit import Limit
from tests.simulation.broken.registry import patched, variant


@variant
def waiting_calls_consume_no_permits() -> Iterator[None]:
    """Calls that have to wait consume no permits."""
    take = Bucket.take

    def broken(limit: Any, cost: int, from_us: int) -> int:
        return limit.full_at_us if limit.waiters else take(limit, cost, from_us)

    with patched(Bucket, take=broken):
        yield


@variant
def cancelled_calls_keep_permits() -> Iterator[None]:
    """A cancelled call still counts towards the wait of the calls behind it."""
    remove_waiter = RateLimits.remove_waiter

    def broken(self: Any, waiter: Any) -> None:
        queued = {bucket: bucket.queued_permits for bucket in self.table[waiter.name].buckets}
        remove_waiter(self, waiter)
        for bucket, permits in queued.items():
            bucket.queued_permits = permits

    with patched(RateLimits, remove_waiter=broken):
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

    with patched(Bucket, reconfigure=Bucket.reconfigure_capped), patched(Limit, change=broken):
        yield


@variant
def periods_share_a_bucket() -> Iterator[None]:
    """Limits with one name and different periods take their permits from one bucket."""
    with patched(RateLimit, bucket_for=lambda limit, _: limit.buckets[0] if limit.buckets else None):
        yield
