"""The operations of a variable.

Revisions are unique in the store and only grow. That of an unset variable is 0.

A time to live ends with the next change by any session, and so does the bond to a session. If one of them
unsets the variable, that is a change like a `Delete`.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, TypeAlias

from msgspec import Meta

from raftcoord.protocol.operation import (
    TTL_MS_MAX,
    Blob,
    Counter,
    Duration,
    Name,
    Needs,
    ReadOperation,
    ReadOrWaitOperation,
    Stores,
    WriteOperation,
)

LIMIT_MAX: Final = 1_000_000_000  # of a rate

Versioned: TypeAlias = tuple[bytes, int]  # value, revision
Condition: TypeAlias = Counter | Blob | None  # at this revision, with an equal value, or unset


class Set(WriteOperation[int], tag=16):
    """Set the value. Answers with its revision."""

    label: ClassVar[str] = "variable_set"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.DATA
    name: Name
    value: Blob
    ttl_ms: Duration = 0
    ephemeral: bool = False  # it is unset when the session ends


class Get(ReadOrWaitOperation[Versioned], tag=17):
    """Return the value once the variable is set. UNSET if it is not and the call does not wait."""

    label: ClassVar[str] = "variable_get"
    needs: ClassVar[Needs] = Needs.READ
    hint: ClassVar[str] = "it is not set yet; with default= or timeout= the call would not wait for ever"
    name: Name


class CompareAndSet(WriteOperation[int], tag=18):
    """Set the value if the condition holds. Answers with its revision, or CONFLICT with the present value."""

    label: ClassVar[str] = "variable_compare_and_set"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.DATA
    name: Name
    condition: Condition
    value: Blob
    ttl_ms: Duration = 0

    @property
    def compared_bytes(self) -> int:
        return len(self.condition) if isinstance(self.condition, bytes) else 0


class Add(WriteOperation[Versioned], tag=19):
    """Add a number to the value, which counts as 0 while it is unset. WRONG_TYPE, OVERFLOW.

    If the variable is set, it keeps the time that it has left.
    """

    label: ClassVar[str] = "variable_add"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.DATA
    name: Name
    delta: Blob
    ttl_ms: Duration = 0  # only if the variable is unset


class Delete(WriteOperation[bool], tag=20):
    """Make the variable unset. Answers whether it was set, or CONFLICT with the present value."""

    label: ClassVar[str] = "variable_delete"
    needs: ClassVar[Needs] = Needs.WRITE
    name: Name
    revision: Counter = 0  # the revision that it must have; 0 for any


class Watch(ReadOrWaitOperation[tuple[bytes | None, int]], tag=21):
    """Return value and revision once the revision is not the seen one. EMPTY if the call does not wait."""

    label: ClassVar[str] = "variable_watch"
    needs: ClassVar[Needs] = Needs.READ
    name: Name
    seen_revision: Counter


class Ttl(ReadOperation[int], tag=22):
    """Return how many milliseconds the variable still lives; 0 if it has no time to live. UNSET."""

    label: ClassVar[str] = "variable_ttl"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 2
    name: Name


class Touch(WriteOperation[bool], tag=23):
    """Give the variable another time to live; 0 for none. All else stays. Answers whether it is set."""

    label: ClassVar[str] = "variable_touch"
    needs: ClassVar[Needs] = Needs.WRITE
    since: ClassVar[int] = 2
    name: Name
    ttl_ms: Duration


class Reserve(WriteOperation[tuple[int, int]], tag=24):
    """Take `cost` of a limit that refills evenly. Answers with [milliseconds until its turn, revision].

    A cost of 0 takes nothing, and answers with [milliseconds until nothing is taken any more, 0].
    HELD, with the milliseconds, if that is more than `wait_ms_max`; then nothing is taken. WRONG_TYPE if the
    variable has another value. Its own is the time, in microseconds, at which nothing will be taken any more;
    then it is unset.
    """

    label: ClassVar[str] = "variable_reserve"
    needs: ClassVar[Needs] = Needs.WRITE
    since: ClassVar[int] = 2
    stores: ClassVar[Stores] = Stores.LITTLE
    name: Name
    limit: Annotated[int, Meta(ge=1, le=LIMIT_MAX)]
    per_ms: Annotated[int, Meta(ge=1, le=TTL_MS_MAX)]
    cost: Annotated[int, Meta(ge=0, le=LIMIT_MAX)]
    wait_ms_max: Duration
