"""The routes of the HTTP API. Each class defines a request's validation, schema and operation.

The docstrings appear in the OpenAPI document: the first line is the summary. `executor.py` runs the calls.

Invariants:
  1. Routes and fields are a compatibility promise (`tests/http_api/test_openapi.py`).
  2. Object names are in the body, because proxies and curl rewrite `//`, `..` and `%2F` in paths.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias

from msgspec import UNSET, Meta, Struct, UnsetType

from raftcoord.http_api import responses
from raftcoord.http_api.errors import ApiError, from_status, upgrade_needed
from raftcoord.http_api.json_values import json_value
from raftcoord.http_api.leases import Lease, LeaseKind
from raftcoord.objects.client.names_handle import checked_prefix, strip_namespace
from raftcoord.objects.limit.operations import Period, Permits, Take
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.lock.announcement_handle import leader_value
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.queue.failure_handle import decode_failure
from raftcoord.objects.queue.options_handle import put_operation
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.store import operations as store
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.topic.operations import RETENTION_BYTES, RETENTION_COUNT
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Duration, Operation
from raftcoord.protocol.sessions import CLIENT_NAME_BYTES_MAX, SESSION_TTL_MS_MAX
from raftcoord.protocol.values import NAME_BYTES_MAX, pack_name, pack_value

WAIT_MS_MAX: Final = 50_000  # load balancers commonly cut a silent request after 60 s
WATCH_MS_DEFAULT: Final = 25_000
LEASE_TTL_MS_MIN: Final = 1000
PAGE_SIZE_MAX: Final = 1000
NOT_READY: Final = frozenset({Code.HELD, Code.EMPTY, Code.FULL, Code.CANCELLED})  # with or without a wait
_TOO_NEW: Final = frozenset({Code.UNKNOWN_OPERATION, Code.UPGRADE_NEEDED})  # for the release, or the cluster
_SAFE_INTEGER_MAX: Final = 2**53 - 1  # JavaScript rounds larger integers
_NAME_LENGTH_MAX: Final = NAME_BYTES_MAX - 3  # in ASCII, after the MessagePack header
_VALUE_FIELDS: Final = frozenset({"value", "expected_value", "headers", "request"})
_EXAMPLE_LEASE: Final = Lease(LeaseKind.CLAIM, "", 1, bytes(16), 2, pack_name("jobs")).text

Text: TypeAlias = Annotated[str, Meta(min_length=1, max_length=_NAME_LENGTH_MAX)]
Name: TypeAlias = Annotated[Text, Meta(description="The object's name: up to 509 bytes of UTF-8.")]
Prefix: TypeAlias = Annotated[Text, Meta(pattern="/$", description="A key prefix that ends with a slash.")]
Value: TypeAlias = Annotated[Any, Meta(description="Any JSON value: up to 1 MiB and 64 levels of nesting.")]
Number: TypeAlias = Annotated[int, Meta(ge=0, le=_SAFE_INTEGER_MAX)]
Expected: TypeAlias = Annotated[Number, Meta(description="The revision to expect; 0 means unset.")]
PageSize: TypeAlias = Annotated[int, Meta(ge=1, le=PAGE_SIZE_MAX, description="The most to return.")]
Ttl: TypeAlias = Annotated[Duration, Meta(description="Delete the variable after this time; 0 keeps it.")]
Wait: TypeAlias = Annotated[int, Meta(ge=0, le=WAIT_MS_MAX, description="How long to wait; 0 does not wait.")]
LeaseText: TypeAlias = Annotated[
    str, Meta(min_length=1, max_length=1024, description="The `lease` of an earlier response.")
]


class Namespace(Struct, frozen=True, gc=False):
    """The namespace of a request's names, as in `Client(namespace=…)`."""

    text: str | None = None

    @property
    def packed(self) -> bytes | None:
        return None if self.text is None else pack_name(self.text)

    def pack(self, name: str) -> bytes:
        """Return an object's key in the store. Raises ValueTooLarge."""
        return pack_name(name if self.text is None else (self.text, name))

    def unpack(self, key: bytes) -> str:
        return str(strip_namespace(self.text, key))


class Body(Struct, forbid_unknown_fields=True):
    """A JSON object in a request. Unknown fields are refused, so that a misspelled option is noticed."""

    def forget_values(self) -> None:
        """Drop the caller's values, which as Python objects can be 40 times as large as their JSON."""
        for name in self.__struct_fields__:
            if name in _VALUE_FIELDS:
                setattr(self, name, None)
            elif type(parts := getattr(self, name)) is list:
                for part in parts:
                    part.forget_values()


class Call(Body):
    """The body of a request to `/v1/` + `path`.

    Attributes:
        returns: the response body.
        example: a valid request body.
        is_read: the call has no effect, so it needs no idempotency key.
        conflicts: the route's error codes beyond those that every route has.
        not_ready: the error code if the object is not ready, at once or by the end of `wait_ms`.
    """

    path: ClassVar[str]
    returns: ClassVar[type[Struct]] = responses.Empty
    example: ClassVar[dict[str, Any]]
    is_read: ClassVar[bool] = False
    conflicts: ClassVar[tuple[str, ...]] = ()
    not_ready: ClassVar[str] = ""

    def operation(self, namespace: Namespace) -> Operation[Any]:
        """Return the state machine operation. Raises ValueError if the request is invalid."""
        raise NotImplementedError

    def respond(self, code: int, payload: Any) -> Struct:
        """Convert a replica's response to the response body. Raises ApiError."""
        return self.otherwise(code, payload) if code else self.result(payload)

    def result(self, payload: Any) -> Struct:
        """Return the response body for a successful operation."""
        return responses.Empty()

    def otherwise(self, code: int, payload: Any) -> Struct:
        """Handle a status other than OK: raise ApiError, or return a response if it means no failure."""
        if code in NOT_READY and self.not_ready:
            raise ApiError(self.not_ready)
        raise from_status(code, payload)


def _variable_conflict(current: Any) -> ApiError:
    revision = current[1] if current else 0
    message = f"the condition does not hold: the variable has revision {revision}"
    return ApiError("conflict", message, revision=revision)


# Variables


class VariableGet(Call):
    """Read a variable."""

    path, returns, is_read = "variable/get", responses.VariableState, True
    example: ClassVar = {"name": "config/mode"}
    name: Name

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return variable.Get(namespace.pack(self.name), wait=False)

    def result(self, payload: Any) -> Struct:
        return responses.VariableState(json_value(payload[0]), payload[1])

    def otherwise(self, code: int, payload: Any) -> Struct:
        return responses.VariableState(None, 0) if code == Code.UNSET else super().otherwise(code, payload)


class VariableWatch(VariableGet):
    """Wait for a variable to change.

    Returns the variable as soon as its revision differs from `revision`. Intermediate values may be skipped.
    """

    path, not_ready = "variable/watch", "unchanged"
    example: ClassVar = {"name": "config/mode", "revision": 0, "wait_ms": 1000}
    revision: Annotated[Number, Meta(description="The last revision that you saw; 0 means unset.")]
    wait_ms: Wait = WATCH_MS_DEFAULT

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return variable.Watch(namespace.pack(self.name), self.revision, wait=self.wait_ms > 0)


class VariableSet(Call):
    """Set a variable."""

    path, returns = "variable/set", responses.SetResult
    example: ClassVar = {"name": "config/mode", "value": "fast"}
    name: Name
    value: Value
    ttl_ms: Ttl = 0

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return variable.Set(namespace.pack(self.name), pack_value(self.value), self.ttl_ms)

    def result(self, payload: Any) -> Struct:
        return responses.SetResult(payload)


class VariableCompareAndSet(VariableSet):
    """Set a variable if it has the expected revision or value.

    Give exactly one of `expected_revision` and `expected_value`.
    """

    path, conflicts = "variable/compare-and-set", ("conflict",)
    example: ClassVar = {"name": "config/owner", "value": "worker-1", "expected_revision": 0}
    expected_revision: Expected | UnsetType = UNSET
    expected_value: Annotated[Any, Meta(description="The value to expect.")] = UNSET

    def operation(self, namespace: Namespace) -> Operation[Any]:
        if (self.expected_revision is UNSET) == (self.expected_value is UNSET):
            raise ValueError("give exactly one of `expected_revision` and `expected_value`")
        by_revision = self.expected_revision
        condition = pack_value(self.expected_value) if by_revision is UNSET else by_revision or None
        key = namespace.pack(self.name)
        return variable.CompareAndSet(key, condition, pack_value(self.value), self.ttl_ms)

    def otherwise(self, code: int, payload: Any) -> Struct:
        raise _variable_conflict(payload) if code == Code.CONFLICT else from_status(code, payload)


class VariableAdd(Call):
    """Add a number to a variable, and return the sum.

    An unset variable counts as 0. `ttl_ms` applies only if the variable was unset.
    """

    path, returns, conflicts = "variable/add", responses.VariableState, ("wrong_type", "overflow")
    example: ClassVar = {"name": "visits", "delta": 1}
    name: Name
    delta: Annotated[int | float, Meta(description="The number to add, which may be negative.")] = 1
    ttl_ms: Ttl = 0

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return variable.Add(namespace.pack(self.name), pack_value(self.delta), self.ttl_ms)

    def result(self, payload: Any) -> Struct:
        return responses.VariableState(json_value(payload[0]), payload[1])


class VariableDelete(Call):
    """Unset a variable."""

    path, returns, conflicts = "variable/delete", responses.DeleteResult, ("conflict",)
    example: ClassVar = {"name": "config/owner"}
    name: Name
    expected_revision: (
        Annotated[int, Meta(ge=1, le=_SAFE_INTEGER_MAX, description="Delete only this revision.")] | UnsetType
    ) = UNSET

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return variable.Delete(namespace.pack(self.name), self.expected_revision or 0)

    def result(self, payload: Any) -> Struct:
        return responses.DeleteResult(payload)

    def otherwise(self, code: int, payload: Any) -> Struct:
        raise _variable_conflict(payload) if code == Code.CONFLICT else from_status(code, payload)


class PrefixList(Call):
    """List the variables under a prefix, one page at a time.

    A page may be short or empty even if more pages follow.
    """

    path, returns, is_read = "prefix/list", responses.PrefixPage, True
    example: ClassVar = {"prefix": "config/"}
    prefix: Prefix
    after: Annotated[Text | None, Meta(description="The previous page's `next_after`.")] = None
    count: PageSize = PAGE_SIZE_MAX

    def operation(self, namespace: Namespace) -> store.List:
        prefix = checked_prefix(self.prefix)
        after = None if self.after is None else namespace.pack(self.after)
        return store.List(namespace.packed, prefix, after, "variables", self.count, with_values=True)


class PrefixWatch(Call):
    """Wait for changes to the variables under a prefix.

    Start from the `revision` of `prefix/list`. Replicas keep a limited history: after `revision_too_old`,
    list the prefix again.
    """

    path, returns, is_read, conflicts = "prefix/watch", responses.PrefixChanges, True, ("revision_too_old",)
    example: ClassVar = {"prefix": "config/", "revision": 1_800_000_000_000_000, "wait_ms": 1000}
    prefix: Prefix
    revision: Annotated[Number, Meta(description="Return the changes after this revision.")]
    wait_ms: Wait = WATCH_MS_DEFAULT

    def operation(self, namespace: Namespace) -> store.Changes:
        return store.Changes(namespace.packed, checked_prefix(self.prefix), self.revision)


# Queues, topics and rate limits


class QueueItem(Call):
    """An item to put into the queue `name`."""

    name: Name
    value: Value
    delay_ms: Annotated[Duration, Meta(description="Deliver the item only after this time.")] = 0
    priority: Annotated[int, Meta(ge=0, le=queue.PRIORITY_MAX, description="Higher goes first.")] = 0
    headers: Annotated[dict[str, str], Meta(description="Metadata that the claim returns.")] = {}
    deduplication_key: (
        Annotated[Text, Meta(description="Drop this item if one with the same key is waiting.")] | UnsetType
    ) = UNSET
    deduplication_window_ms: Annotated[
        Duration, Meta(description="Keep the key reserved until this long after the item is acknowledged.")
    ] = 0

    def operation(self, namespace: Namespace, *, wait: bool = False) -> Operation[Any]:
        if self.deduplication_window_ms and self.deduplication_key is UNSET:
            raise ValueError("`deduplication_window_ms` needs a `deduplication_key`")
        return put_operation(
            namespace.pack(self.name),
            [pack_value(self.value)],
            None,
            delay=self.delay_ms / 1000 or None,
            key=self.deduplication_key or None,
            priority=self.priority,
            once_for=self.deduplication_window_ms / 1000 or None,
            headers=self.headers,
            wait=wait,
        )

    def result(self, payload: Any) -> Struct:
        return responses.PutResult(payload > 0)


class QueuePut(QueueItem):
    """Put an item into a queue.

    A `deduplication_key` with a `deduplication_window_ms` makes retries safe, and is cheaper than an
    `Idempotency-Key`. `wait_ms` applies if the queue is full.
    """

    path, returns, not_ready, conflicts = "queue/put", responses.PutResult, "full", ("closed",)
    example: ClassVar = {"name": "jobs", "value": {"file": "a.jpg"}}
    wait_ms: Wait = 0

    def operation(self, namespace: Namespace, *, wait: bool = False) -> Operation[Any]:
        return super().operation(namespace, wait=self.wait_ms > 0)


class QueueSize(Call):
    """Count the items in a queue, except claimed items."""

    path, returns, is_read = "queue/size", responses.SizeResult, True
    example: ClassVar = {"name": "jobs"}
    name: Name

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return queue.Size(namespace.pack(self.name))

    def result(self, payload: Any) -> Struct:
        return responses.SizeResult(payload)


class TopicPublish(Call):
    """Publish a message to a topic.

    Without `keep_retention`, each publish sets the topic's retention limits, also if it leaves them at their
    defaults. That drops messages which another publisher chose to keep. A limit of null stays unchanged.
    """

    path, returns = "topic/publish", responses.PublishResult
    example: ClassVar = {"name": "events", "value": {"deployed": "v2"}}
    name: Name
    value: Value
    retention_count: Annotated[topic.MessagesMax | None, Meta(description="Messages to keep.")] = (
        RETENTION_COUNT
    )
    retention_bytes: Annotated[topic.BytesMax | None, Meta(description="Bytes to keep.")] = RETENTION_BYTES
    retention_age_ms: Annotated[Duration | None, Meta(description="Drop older messages; 0 keeps them.")] = 0
    keep_retention: Annotated[
        bool, Meta(description="Set the retention limits only if this publish creates the topic.")
    ] = False

    def operation(self, namespace: Namespace) -> Operation[Any]:
        limits = self.retention_count, self.retention_bytes, self.retention_age_ms
        publish = topic.PublishPartial(namespace.pack(self.name), *limits, [pack_value(self.value)])
        if self.keep_retention:
            return publish.with_defaults(topic.Append)
        return publish if None in limits else publish.with_defaults(topic.Publish)

    def result(self, payload: Any) -> Struct:
        return responses.PublishResult(payload[0])

    def otherwise(self, code: int, payload: Any) -> Struct:
        if code in _TOO_NEW and self.keep_retention:
            raise upgrade_needed("`keep_retention`", topic.Append.since)
        return super().otherwise(code, payload)


class TopicRead(Call):
    """Read a topic's messages from an offset."""

    path, returns, is_read, conflicts = "topic/read", responses.Messages, True, ("closed",)
    example: ClassVar = {"name": "events", "offset": 0}
    name: Name
    offset: Annotated[Number, Meta(description="The first offset to read; 0 is the topic's start.")] = 0
    count: PageSize = 100
    wait_ms: Wait = 0

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return topic.Read(namespace.pack(self.name), self.offset, self.count, wait=self.wait_ms > 0)

    def result(self, payload: Any) -> Struct:
        next_offset, missed, blobs = payload
        return responses.Messages([json_value(blob) for blob in blobs], next_offset, missed)

    def otherwise(self, code: int, payload: Any) -> Struct:
        if code == Code.EMPTY:
            return responses.Messages([], self.offset, 0)
        raise from_status(code, payload)


class TopicStatus(Call):
    """Return the offsets of a topic's retained messages."""

    path, returns, is_read = "topic/status", responses.TopicRange, True
    example: ClassVar = {"name": "events"}
    name: Name

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return topic.Status(namespace.pack(self.name))

    def result(self, payload: Any) -> Struct:
        return responses.TopicRange(payload[0], payload[1])


class RateLimitAcquire(Call):
    """Take permits from a rate limit.

    The limit is a token bucket that holds `limit` permits and refills them evenly over `per_ms`. If the
    permits cannot be available within `wait_ms`, the call fails immediately.
    """

    path, not_ready, conflicts = "rate-limit/acquire", "rate_limited", ("cancelled",)
    example: ClassVar = {"name": "mail", "limit": 100, "per_ms": 60_000}
    name: Name
    limit: Annotated[Permits, Meta(description="Permits per period.")]
    per_ms: Annotated[Period, Meta(description="The period.")]
    cost: Annotated[Permits, Meta(description="The permits to take; at most `limit`.")] = 1
    wait_ms: Wait = 0

    def operation(self, namespace: Namespace) -> Operation[Any]:
        key = namespace.pack(self.name)
        return Take(key, self.limit, self.per_ms, self.cost, self.wait_ms, wait=self.wait_ms > 0)

    def otherwise(self, code: int, payload: Any) -> Struct:
        if code == Code.HELD:
            raise ApiError(self.not_ready, retry_after_ms=payload)
        return super().otherwise(code, payload)


# Leases


class GrantCall(Call, kw_only=True):
    """A call that grants a lease, which a session of its own holds."""

    returns: ClassVar[type[Struct]] = responses.Grant
    kind: ClassVar[LeaseKind]
    name: Name
    ttl_ms: Annotated[
        int,
        Meta(
            ge=LEASE_TTL_MS_MIN, le=SESSION_TTL_MS_MAX, description="The lease ends unless renewed in time."
        ),
    ] = 30_000
    holder: Annotated[
        str, Meta(max_length=CLIENT_NAME_BYTES_MAX // 4, description="The client name that others see.")
    ] = "http"

    def fence(self, payload: Any) -> int:
        return int(payload[0])

    def grant(self, lease: Lease, valid_ms: int, payload: Any) -> Struct:
        """Return the response body for a successful operation."""
        return responses.Grant(lease.text, lease.fence, valid_ms)


class AcquireCall(GrantCall, kw_only=True):
    """A call that may have to wait for its lease."""

    wait_ms: Wait = 0
    keep_position: Annotated[
        bool,
        Meta(
            description="Stay in the wait queue after `wait_ms`. Needs an `Idempotency-Key`: after the error "
            "`waiting`, repeat the request with that key within `ttl_ms`."
        ),
    ] = False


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

    To follow changes of the leader, use `variable/watch` with the election's name.
    """

    path, returns = "election/leader", responses.Leader
    example: ClassVar = {"name": "scheduler"}

    def result(self, payload: Any) -> Struct:
        entry = store.find_entry("locks", payload)
        holder = entry.holders[0][1] if entry is not None and entry.holders else None
        return responses.Leader(holder, json_value(leader_value(payload)))


class VariableSetEphemeral(GrantCall):
    """Set a variable that is deleted when its lease ends.

    The next write to the variable detaches it from the lease. To register with the Python `Service` named
    `web`, set `web/` followed by 32 random lowercase hexadecimal digits to your address.
    """

    path, kind, conflicts = "variable/set-ephemeral", LeaseKind.VARIABLE, ("cancelled",)
    example: ClassVar = {"name": "web/8f14e45fceea167a5a36dedd4bea2543", "value": "10.0.0.5:8000"}
    value: Value

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return variable.Set(namespace.pack(self.name), pack_value(self.value), ephemeral=True)

    def fence(self, payload: Any) -> int:
        return int(payload)


class SemaphoreAcquire(AcquireCall):
    """Acquire one of a semaphore's leases."""

    path, kind, not_ready = "semaphore/acquire", LeaseKind.SEMAPHORE, "held"
    conflicts = ("waiting", "cancelled", "conflict", "closed")
    example: ClassVar = {"name": "database", "max_leases": 5}
    max_leases: Annotated[semaphore.MaxLeases, Meta(description="Must be the same for all callers.")]

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return semaphore.Acquire(namespace.pack(self.name), self.max_leases, wait=self.wait_ms > 0)

    def fence(self, payload: Any) -> int:
        return int(payload)

    def otherwise(self, code: int, payload: Any) -> Struct:
        if code == Code.CONFLICT:
            raise ApiError("conflict", f"the semaphore has max_leases {payload[0]}, not {self.max_leases}")
        return super().otherwise(code, payload)


class QueueClaim(AcquireCall):
    """Claim the next item of a queue.

    Delivery is at-least-once: the item is redelivered unless `claim/ack` arrives while the lease is valid.
    """

    path, returns, kind, not_ready = "queue/claim", responses.Claim, LeaseKind.CLAIM, "empty"
    conflicts = ("waiting", "cancelled", "closed", "lease_lost")
    example: ClassVar = {"name": "jobs", "ttl_ms": 30_000, "wait_ms": 1000}

    def operation(self, namespace: Namespace) -> Operation[Any]:
        return queue.ClaimLabelled(namespace.pack(self.name), wait=self.wait_ms > 0)

    def grant(self, lease: Lease, valid_ms: int, payload: Any) -> Struct:
        _, blob, deliveries, headers, *failure = payload
        item = json_value(blob), deliveries, json_value(headers) or {}
        claim = responses.Claim(lease.text, lease.fence, valid_ms, *item)
        if last := decode_failure(*failure):
            texts = last.worker, last.error_type, last.message, last.details
            claim.last_failure = responses.Failure(last.cause, round(last.ago_s * 1000), *texts)
        return claim


class LeaseCall(Call):
    """A call in the session of a lease."""

    conflicts = ("lease_lost",)
    example: ClassVar = {"lease": _EXAMPLE_LEASE}
    lease: LeaseText


class LeaseRenew(LeaseCall):
    """Extend a lease by its `ttl_ms`.

    Each renewal of a claim counts as one of the 100,000 transactions that a lease allows.
    """

    path, returns = "lease/renew", responses.Renewal


class LeaseRelease(LeaseCall):
    """Release a lock, semaphore lease or ephemeral variable.

    A retry after a successful release gets `lease_lost`. Either way, you no longer hold the lease.
    """

    path = "lease/release"


class ClaimAck(LeaseCall):
    """Acknowledge a claim, which deletes its item.

    A retry within the claim's `ttl_ms` gets the same response, unless the token has very many sessions.
    """

    path = "claim/ack"


class ClaimNack(LeaseCall):
    """Requeue a claimed item. The delivery counts as failed.

    A retry within the claim's `ttl_ms` gets the same response, unless the token has very many sessions.
    """

    path = "claim/nack"
    delay_ms: (
        Annotated[Duration, Meta(description="Redeliver after this time, not the queue's backoff.")]
        | UnsetType
    ) = UNSET
    reason: Annotated[
        str, Meta(description="Why it failed, for the item's `last_failure`. Truncated to 1 KiB.")
    ] = ""


class ClaimReturn(LeaseCall):
    """Requeue a claimed item without counting the delivery.

    Use it when a worker shuts down. Retries behave as for `claim/nack`.
    """

    path = "claim/return"


class ElectionAnnounce(Call):
    """Publish a lock holder's value, which makes it the leader of that `Election`.

    The value is in the variable that has the lock's name, until the lease ends. After `conflict`, that
    variable is used for something else: you still hold the lock, unannounced.
    """

    path, returns, conflicts = "election/announce", responses.SetResult, ("conflict", "lease_lost")
    example: ClassVar = {"lease": _EXAMPLE_LEASE, "value": "10.0.0.5:8000"}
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


CANCELLABLE: Final[dict[str, type[Call]]] = {
    route.path: route
    for route in (LockAcquire, SemaphoreAcquire, QueueClaim, QueuePut, RateLimitAcquire, VariableSetEphemeral)
}


class WaitCancel(Call):
    """Cancel a waiting call by its idempotency key.

    Send that call's `Idempotency-Key` and namespace. A grant that came first is not undone: the response has
    its `lease`. Retries are safe, and the cancellation also works if it overtakes the call.
    """

    path, returns = "wait/cancel", responses.Cancellation
    example: ClassVar = {"route": "queue/claim", "request": {"name": "jobs", "wait_ms": 1000}}
    route: Annotated[
        Literal[
            "lock/acquire",
            "semaphore/acquire",
            "queue/claim",
            "queue/put",
            "rate-limit/acquire",
            "variable/set-ephemeral",
        ],
        Meta(description="The route of the call."),
    ]
    request: Annotated[dict[str, Any], Meta(description="The body of the call.")]


# Transactions


class Condition(Body):
    """Holds if the variable `name` has this revision."""

    name: Name
    revision: Expected


class Transaction(Call):
    """Apply several changes atomically, if all conditions hold.

    A transaction has at most 64 conditions and 64 changes, including `lease` and `ack`. It may change each
    variable only once. A transaction with a `lease` also renews the lease. One lease allows 100,000
    transactions.
    """

    path, returns = "transaction", responses.TransactionResult
    conflicts = ("conflict", "full", "wrong_type", "overflow", "lease_lost")
    example: ClassVar = {
        "conditions": [{"name": "orders/7", "revision": 0}],
        "set": [{"name": "orders/7", "value": "accepted"}],
        "put": [{"name": "jobs", "value": {"order": 7}}],
    }
    conditions: Annotated[list[Condition], Meta(max_length=store.PARTS_MAX)] = []
    set: Annotated[list[VariableSet], Meta(max_length=store.PARTS_MAX)] = []
    add: Annotated[list[VariableAdd], Meta(max_length=store.PARTS_MAX)] = []
    delete: Annotated[list[VariableDelete], Meta(max_length=store.PARTS_MAX)] = []
    put: Annotated[list[QueueItem], Meta(max_length=store.PARTS_MAX)] = []
    publish: Annotated[list[TopicPublish], Meta(max_length=store.PARTS_MAX)] = []
    lease: Annotated[LeaseText, Meta(description="Apply only while this lease is held.")] | UnsetType = UNSET
    ack: Annotated[bool, Meta(description="Also acknowledge the claim that `lease` names.")] = False

    def _changes(self) -> dict[str, list[Any]]:
        return {name: getattr(self, name) for name in responses.TransactionResult.__struct_fields__}

    def operation(self, namespace: Namespace, lease: Lease | None = None) -> Operation[Any]:
        if self.ack and (lease is None or lease.kind is not LeaseKind.CLAIM):
            raise ValueError("`ack` needs the `lease` of a claim")
        conditions: list[store.Condition] = [] if lease is None else [store.Holds(lease.fence)]
        conditions += [store.Is(namespace.pack(each.name), each.revision or None) for each in self.conditions]
        changes = [change.operation(namespace) for group in self._changes().values() for change in group]
        if self.ack and lease is not None:
            changes.append(queue.Ack(lease.name, lease.fence))
        for what, parts in (("conditions", conditions), ("changes", changes)):
            if len(parts) > store.PARTS_MAX:
                raise ValueError(f"the transaction has {len(parts)} {what}; the limit is {store.PARTS_MAX}")
        return store.commit_type(changes, store.CommitInOrder)(conditions, changes)

    def result(self, payload: Any) -> Struct:
        results = iter(payload)
        groups: list[Any] = [
            [change.result(next(results)) for change in group] for group in self._changes().values()
        ]
        return responses.TransactionResult(*groups)

    def otherwise(self, code: int, payload: Any) -> Struct:
        if code in _TOO_NEW and any(each.keep_retention for each in self.publish):
            raise upgrade_needed("`keep_retention`", topic.Append.since)
        if type(payload) is not list:  # the whole transaction was refused, not one of its parts
            raise from_status(code, payload)
        index, detail = payload
        if self.lease is not UNSET and index == 0:
            raise ApiError("lease_lost")
        groups = {"conditions": self.conditions, **self._changes()}
        parts = [f"{name}[{place}]" for name, group in groups.items() for place in range(len(group))]
        error = from_status(code, detail)
        error.body.message = f"{[*parts, 'ack'][index - (self.lease is not UNSET)]}: {error.body.message}"
        raise error


ROUTES: Final[tuple[type[Call], ...]] = (
    *(VariableGet, VariableSet, VariableCompareAndSet, VariableAdd, VariableDelete, VariableWatch),
    *(VariableSetEphemeral, PrefixList, PrefixWatch),
    *(QueuePut, QueueSize, QueueClaim, ClaimAck, ClaimNack, ClaimReturn),
    *(LockAcquire, LockHolders, ElectionAnnounce, ElectionLeader, SemaphoreAcquire, LeaseRenew, LeaseRelease),
    *(Transaction, TopicPublish, TopicRead, TopicStatus, RateLimitAcquire, WaitCancel),
)
