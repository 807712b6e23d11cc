"""What an operation of the store is: a typed message.

Its fields, with their types and bounds, are the wire format, the validation and the signature at once.
Class attributes tell the client how to treat an operation. The operations themselves are in
`raftcoord/objects/KIND/operations.py`; those that are about the session alone are in `sessions.py`.

Invariants:
  1. A tag has one meaning, and no later release uses it for another operation. Its fields never change: an
     older release refuses an entry with another field, and stops. What needs one is a new operation.
  2. Bounds may only ever widen: a replica that replays its log checks old entries again. A wider one needs a
     new version of the cluster, as `versions.py` says: older releases refuse what is beyond their own bound.
  3. If an operation decodes, every replica can apply it without an exception.
  4. Each operation that clients may ask for states what their tokens need (`Needs`). The objects that it is
     about are in fields of the type `Name`, at any depth, and such a field has nothing else.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Any, ClassVar, Final, Generic, TypeAlias, TypeVar

import msgspec
from msgspec import Meta, Struct

from raftcoord.protocol.values import NAME_BYTES_MAX, VALUE_BYTES_MAX

SEQUENCE_MAX: Final = 2**62
BATCH_ITEMS_MAX: Final = 10_000  # values, or numbers, in one operation
RESULT_BYTES_MAX: Final = 4 * 1024 * 1024  # an answer of "all there is" ends with the value that passes this
HOLDERS_MAX: Final = 100_000  # of one object at a time
TTL_MS_MAX: Final = 10 * 365 * 24 * 3_600_000

ResultT = TypeVar("ResultT")

Counter: TypeAlias = Annotated[int, Meta(ge=0, le=SEQUENCE_MAX)]
OBJECT_NAME_MARKER: Final = "of an object"
# Tokens are judged by all fields of this type (`permissions.py`).
Name: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=NAME_BYTES_MAX), OBJECT_NAME_MARKER]
Key: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=NAME_BYTES_MAX)]  # names no object
Blob: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=VALUE_BYTES_MAX)]
Blobs: TypeAlias = Annotated[list[Blob], Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
Duration: TypeAlias = Annotated[int, Meta(ge=0, le=TTL_MS_MAX)]  # milliseconds; 0 for none


class Stores(IntEnum):
    """What an operation leaves in the store."""

    NOTHING = 0  # it reads, consumes, releases or deletes
    LITTLE = 1  # a name and numbers: a lock, a wait, an event that is set
    DATA = 2


class Needs(IntEnum):
    """What the token of a caller must permit. `permissions.py` has the rules.

    READ and WRITE are about every object that the operation names, also in structures and lists, and in
    other operations that it contains. If it names none, it is about all objects: it needs a grant for `*`.
    """

    OWN_SESSION = 0  # any token: it concerns the caller's session, and what that holds or waits for
    READ = 1  # it changes nothing that others notice
    WRITE = 2  # includes reading, because writes answer with values
    ADMIN = 3


class Operation(Struct, Generic[ResultT], array_like=True, forbid_unknown_fields=True, gc=False):
    """A request to the store, which is answered with an `ResultT`. The subclasses say whether it is logged.

    Attributes:
        label: the name in metrics, the audit log and errors, as KIND_ACTION. It is public and never changes.
        needs: what the token of the caller must permit. There is no default: a class without it is refused.
        is_read: the leader first tries to answer it from its state, behind a read barrier.
        is_logged: it always goes through the log.
        grants: its answer grants a lock, a lease or items. If the caller has gone, `undo` returns the grant.
        lends: its answer lends items, which return at the end of the session unless the answer is confirmed.
        waits: whether it waits if it cannot succeed at once.
        gives_back: it releases a grant. The client repeats it until it is answered, even if its caller has
            gone: else the grant would stay held for as long as the session lives.
        hint: what the client logs if an endless wait lasts: for one that may wait for nothing by mistake.
        since: the version of the cluster from which on it may be logged (`versions.py`). Only the leader
            checks that, before the log: if each replica judged for itself, their states could differ.
        stores: decides whether a full store refuses it (see `quota.py`).
    """

    label: ClassVar[str] = "operation"
    needs: ClassVar[Needs]
    is_read: ClassVar[bool] = False
    is_logged: ClassVar[bool] = False
    grants: ClassVar[bool] = False
    lends: ClassVar[bool] = False
    waits: ClassVar[bool] = False
    gives_back: ClassVar[bool] = False
    hint: ClassVar[str] = ""
    since: ClassVar[int] = 1
    stores: ClassVar[Stores] = Stores.NOTHING

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if not hasattr(cls, "needs") and cls.__module__ != __name__:
            raise TypeError(f"{cls.__name__} does not state what it `needs`: choose one of `Needs`")

    @property
    def name_prefix(self) -> str | None:
        """All objects whose names begin so, if it is about them without naming each.

        `grants.prefix_path(namespace, prefix)` returns it. The namespace is a `Key`: it is the name of no object.
        """
        return None

    @property
    def compared_bytes(self) -> int:
        """How many bytes of values each replica must look into to apply it."""
        return 0

    def undo(self, sequence: int, result: ResultT) -> Operation[Any]:
        """Return the operation that releases the grant of this one."""
        raise NotImplementedError(f"{type(self).__name__} grants nothing")

    def abandon(self, sequence: int) -> Operation[Any] | None:
        """Return what tells the others that the caller of this one has gone, and ends it as a `Cancel` does.

        None if nobody needs to know: a plain `Cancel` ends it, if it was sent at all.

        Args:
            sequence: of this operation; 0 if it was never sent.
        """
        return None


class ReadOperation(Operation[ResultT]):
    """Never logged."""

    is_read: ClassVar[bool] = True


class WriteOperation(Operation[ResultT]):
    """Always logged."""

    is_logged: ClassVar[bool] = True


class WaitOperation(Operation[ResultT], kw_only=True):
    """Always logged; its answer may come much later."""

    is_logged: ClassVar[bool] = True
    stores: ClassVar[Stores] = Stores.LITTLE
    wait: bool = True

    @property
    def waits(self) -> bool:  # type: ignore[override]  # one of these may wait, and another one not
        return self.wait


class ReadOrWaitOperation(WaitOperation[ResultT], kw_only=True):
    """Answered from the state if possible, else logged as a wait."""

    is_read: ClassVar[bool] = True
    is_logged: ClassVar[bool] = False


class LeaderOperation(Operation[ResultT]):
    """Only the leader itself may log it."""

    needs: ClassVar[Needs] = Needs.ADMIN
    is_logged: ClassVar[bool] = True


def without_waiting(operation: Operation[ResultT]) -> Operation[ResultT]:
    """Return the same operation, but one that fails at once instead of waiting."""
    return msgspec.structs.replace(operation, wait=False) if operation.waits else operation


def name_of(operation: type[Operation[Any]]) -> str:
    """Return the public name of an operation, such as "variable_compare_and_set"."""
    return operation.label
