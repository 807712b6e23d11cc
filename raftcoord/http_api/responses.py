"""The response bodies of the HTTP API. Their names, fields and docstrings appear in the OpenAPI document.

Invariants:
  1. A field is never removed or renamed, and never becomes optional (`tests/http_api/test_openapi.py`).
"""

from __future__ import annotations

from typing import Annotated, Any, TypeAlias

from msgspec import UNSET, Meta, Struct, UnsetType

Value: TypeAlias = Annotated[Any, Meta(description="Any JSON value.")]
Revision: TypeAlias = Annotated[int, Meta(description="Grows with each change; 0 if the variable is unset.")]
ValidMs: TypeAlias = Annotated[
    int, Meta(description="The lease is valid for this long, counted from when you *sent* the request.")
]


class Empty(Struct):
    """The call took effect."""


class VariableState(Struct):
    """A variable's value and revision. An unset variable has the value null and revision 0."""

    value: Value
    revision: Revision


class SetResult(Struct):
    """The variable's new revision."""

    revision: Revision


class DeleteResult(Struct):
    """The variable is unset."""

    deleted: Annotated[bool, Meta(description="False if it was already unset.")]


class NamedVariable(Struct):
    """A variable under a prefix. A deleted variable has the value null and revision 0."""

    name: str
    value: Value
    revision: Revision


class PrefixPage(Struct):
    """One page of variables, in name order."""

    variables: list[NamedVariable]
    revision: Annotated[int, Meta(description="Pass the first page's revision to `prefix/watch`.")]
    next_after: Annotated[str | None, Meta(description="`after` for the next page; null on the last page.")]


class PrefixChanges(Struct):
    """The latest change of each variable, oldest first. The list is empty if nothing changed in time."""

    changes: list[NamedVariable]
    revision: Annotated[int, Meta(description="Pass this to the next `prefix/watch`.")]


class PutResult(Struct):
    """The item is in the queue, unless it is a duplicate."""

    enqueued: Annotated[bool, Meta(description="False if an earlier item has its `deduplication_key`.")]


class SizeResult(Struct):
    """The size of a queue."""

    size: Annotated[int, Meta(description="The number of ready and delayed items.")]


class Grant(Struct):
    """A lease. Renew it with `lease/renew`, and end it with `lease/release`."""

    lease: Annotated[str, Meta(description="An opaque string that identifies this grant. Keep it secret.")]
    fencing_token: Annotated[int, Meta(description="Grows with each grant. Send it with guarded writes.")]
    valid_ms: ValidMs


class Failure(Struct):
    """Why an item's latest failed delivery failed. A text is empty if it is unknown or does not apply."""

    cause: Annotated[
        str, Meta(description="`nack`, `session_expired` (the claim expired) or `session_ended`.")
    ]
    ago_ms: Annotated[int, Meta(description="The time from the failure until this claim.")]
    worker: Annotated[str, Meta(description="The `holder` or client name of the failed claim.")]
    error_type: Annotated[str, Meta(description="The class of a Python worker's exception.")]
    message: Annotated[str, Meta(description="The `reason` of the nack, or the exception's message.")]
    details: Annotated[str, Meta(description="The end of a traceback, or of a command's standard error.")]


class Claim(Grant):
    """A claimed item. Renew it with `lease/renew`, and end it with `claim/ack` or `claim/nack`."""

    value: Value
    deliveries: Annotated[int, Meta(description="How often the item was claimed, including this time.")]
    headers: dict[str, str]
    last_failure: Failure | UnsetType = UNSET


class LockState(Struct):
    """The client names of a lock's holders and waiters. Long lists are truncated."""

    holders: Annotated[list[str], Meta(description="Empty if the lock is free; several for a read lock.")]
    waiters: Annotated[list[str], Meta(description="In the order in which they will be served.")]


class Leader(Struct):
    """An election's current leader."""

    holder: Annotated[str | None, Meta(description="The leader's client name; null if there is no leader.")]
    value: Annotated[Any, Meta(description="The leader's value; null until the leader has announced it.")]


class Renewal(Struct):
    """The lease is still held."""

    valid_ms: ValidMs


class Cancellation(Struct):
    """The call no longer waits."""

    cancelled: Annotated[bool, Meta(description="False if the call had already taken effect.")]
    lease: (
        Annotated[str, Meta(description="The lease that the call was granted. You hold it: use or end it.")]
        | UnsetType
    ) = UNSET


class PublishResult(Struct):
    """The position of the new message."""

    offset: int


class Messages(Struct):
    """Consecutive messages of a topic. The list is empty if none arrived in time."""

    messages: list[Value]
    next_offset: Annotated[int, Meta(description="Pass this as `offset` to continue.")]
    missed: Annotated[int, Meta(description="How many messages the retention limits had already dropped.")]


class TopicRange(Struct):
    """The offsets of a topic's retained messages. Both are 0 if the topic does not exist."""

    first_offset: int
    next_offset: Annotated[int, Meta(description="Read from here to get only new messages.")]


class TransactionResult(Struct):
    """The result of each change, in the order of the request's lists."""

    set: list[SetResult]
    add: list[VariableState]
    delete: list[DeleteResult]
    put: list[PutResult]
    publish: list[PublishResult]


class Session(Struct):
    """A session for numbered writes."""

    session: Annotated[str, Meta(description="The first part of `once`. It contains no dot.")]
    ttl_ms: Annotated[int, Meta(description="The session ends this long after its last write.")]
