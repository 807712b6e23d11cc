"""Routes for locks, elections, semaphores and rate limits."""

from typing import Annotated, Any, ClassVar

from msgspec import Meta, Struct

from raftcoord.http_api import responses
from raftcoord.http_api.errors import ApiError, from_status
from raftcoord.http_api.json_values import json_value
from raftcoord.http_api.leases import Lease, LeaseKind
from raftcoord.http_api.routes.base import (
    EXAMPLE_LEASE,
    AcquireCall,
    Call,
    LeaseText,
    Name,
    Namespace,
    Value,
    Wait,
    WriteCall,
)
from raftcoord.objects.limit.operations import PERIODS_MAX, BucketOptions, Period, Permits, TakeMapped
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.lock.announcement import leader_value
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.store import operations as store
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code, Conflict
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.values import pack_value


class LockAcquire(AcquireCall):
    """Acquire a lock.

    This is the Python `Lock`, `RLock` or `RWLock` of the same name. It is not reentrant. To lead the
    `Election` of this name, follow it with `election/announce`.
    """

    path, kind, not_ready, conflicts = "lock/acquire", LeaseKind.LOCK, "held", ("waiting", "cancelled")
    example: ClassVar = {"name": "nightly-report", "ttl_ms": 30_000, "wait_ms": 1000}
    shared: Annotated[bool, Meta(description="Acquire it as a read lock.")] = False

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return lock.Acquire([namespace.pack(self.name)], 1, self.shared, wait=self.wait_ms > 0)


class LockHolders(Call):
    """Return who holds a lock, and who waits for it."""

    path, is_read = "lock/holders", True
    returns: ClassVar[type[Struct]] = responses.LockState
    example: ClassVar = {"name": "nightly-report"}
    name: Name

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return store.Find([namespace.pack(self.name)])

    def result(self, payload: Any) -> Struct:
        entry = store.find_entry("locks", payload)
        holders, waiters = ([], []) if entry is None else (entry.holders, entry.waiters)
        return responses.LockState([name for _, name in holders], [name for _, name in waiters])


class ElectionLeader(LockHolders):
    """Return an election's leader.

    To follow changes of the leader, use `variable/watch` with the election's name. Fails with `conflict` if
    that variable is used for something else.
    """

    path, returns = "election/leader", responses.Leader
    conflicts = ("conflict",)
    example: ClassVar = {"name": "scheduler"}

    def result(self, payload: Any) -> Struct:
        entry = store.find_entry("locks", payload)
        holder = entry.holders[0][1] if entry is not None and entry.holders else None
        try:
            return responses.Leader(holder, json_value(leader_value(payload)))
        except Conflict as error:
            raise ApiError("conflict", str(error)) from None


class ElectionAnnounce(Call):
    """Publish a lock holder's value, which makes it the leader of that `Election`.

    The value is in the variable that has the lock's name, until the lease ends. After `conflict`, that
    variable is used for something else: you still hold the lock, unannounced.
    """

    path, returns, conflicts = "election/announce", responses.SetResult, ("conflict", "lease_lost")
    example: ClassVar = {"lease": EXAMPLE_LEASE, "value": "10.0.0.5:8000"}
    lease: LeaseText
    value: Value

    def change(self, lease: Lease) -> variable.Set:
        return variable.Set(lease.name, pack_value(self.value), ephemeral=True)

    def commit(self, lease: Lease, change: variable.Set, replaced: int | None) -> Operation[Any]:
        """Return the write, which replaces only the revision `replaced` (None: an unset variable)."""
        return store.Commit([store.Holds(lease.fence), store.Is(lease.name, replaced)], [change])

    def result(self, payload: Any) -> Struct:
        return responses.SetResult(payload[0])

    def otherwise(self, code: int, payload: Any) -> Struct:
        if code != Code.CONFLICT:
            raise from_status(code, payload[1] if type(payload) is list else payload)
        if payload[0] == 0:
            raise ApiError("lease_lost")
        raise ApiError("conflict", "the variable with the election's name is used for something else")


class SemaphoreAcquire(AcquireCall):
    """Acquire one of a semaphore's leases."""

    path, kind, not_ready = "semaphore/acquire", LeaseKind.SEMAPHORE, "held"
    conflicts = ("waiting", "cancelled", "conflict", "closed")
    example: ClassVar = {"name": "database", "max_leases": 5}
    max_leases: Annotated[
        semaphore.MaxLeases,
        Meta(description="Must be the same for all callers. Ignored once the semaphore is configured."),
    ]

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return semaphore.Acquire(namespace.pack(self.name), self.max_leases, wait=self.wait_ms > 0)

    def fence(self, payload: Any) -> int:
        return int(payload)

    def otherwise(self, code: int, payload: Any) -> Struct:
        if code == Code.CONFLICT:
            raise ApiError("conflict", f"the semaphore has max_leases {payload[0]}, not {self.max_leases}")
        return super().otherwise(code, payload)


class RateLimitAcquire(WriteCall):
    """Take permits from a rate limit.

    The limit is a token bucket that holds `limit` permits and refills them evenly over `per_ms`. If the
    permits cannot be available within `wait_ms`, the call fails immediately. Each period of a name has its
    own bucket, and at most 8 can be in use.
    """

    path, not_ready, conflicts = "rate-limit/acquire", "rate_limited", ("cancelled", "conflict")
    example: ClassVar = {"name": "mail", "limit": 100, "per_ms": 60_000}
    name: Name
    limit: Annotated[Permits, Meta(description="Permits per period.")]
    per_ms: Annotated[Period, Meta(description="The period.")]
    cost: Annotated[Permits, Meta(description="The permits to take; at most `limit`.")] = 1
    wait_ms: Wait = 0

    def operation(self, namespace: Namespace) -> Operation[Any]:
        key, bucket = namespace.pack(self.name), BucketOptions(self.per_ms)
        return TakeMapped(
            key, self.limit, self.per_ms, self.cost, self.wait_ms, bucket, wait=self.wait_ms > 0
        )

    def otherwise(self, code: int, payload: Any) -> Struct:
        if code == Code.HELD:
            raise ApiError(self.not_ready, retry_after_ms=payload)
        if code == Code.CONFLICT:
            text = f"the rate limit is in use with {PERIODS_MAX} other periods: vary `limit`, not `per_ms`"
            raise ApiError("conflict", text)
        return super().otherwise(code, payload)
