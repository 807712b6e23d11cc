"""The operations that are about several objects at once."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Annotated, Any, ClassVar, Final, NamedTuple, TypeAlias

from msgspec import Meta, Struct

from raftcoord.objects.event import operations as event
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.objects.variable.operations import Condition as Expected
from raftcoord.protocol.operation import Counter, Key, Name, Needs, ReadOperation, Stores, WriteOperation
from raftcoord.protocol.permissions import prefix_path
from raftcoord.protocol.values import NAME_BYTES_MAX

PAGE_NAMES_MAX: Final = 1000
PARTS_MAX: Final = 64  # conditions, and changes, of one transaction

Clients: TypeAlias = list[tuple[int, str]]  # session, name of its client; of many, some are left out


class Entry(NamedTuple):
    """What is told of an object, as an array."""

    name: bytes
    kind: str
    size_bytes: int
    revision: int
    holders: Clients
    waits: int
    value: bytes | None  # of a variable
    waiters: Clients  # in line
    length: int | None  # items of a queue, messages of a topic
    dead_letters: bytes | None  # the queue for what this one cannot deliver
    changed_ms_ago: int | None  # when `revision` was given out
    waits_for_ms: int | None  # for how long the first wait has lasted


Page: TypeAlias = tuple[int, bytes | None, list[Entry] | None]


class List(ReadOperation[Page], tag=176):
    """Return objects in the order of their names: [number, last name, entries].

    The last name is None if no further ones follow; otherwise the next page begins `after` it. Every number
    that the store gives out later is above `number`. An entry has the fields of `Entry`.

    Instead of entries there may be None: the names are not in order yet, and you must ask again.

    Names that are texts come first, in their order, and others after them. A page holds no more than
    `count_max` of them, and may hold fewer.
    """

    label: ClassVar[str] = "store_list"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 2
    namespace: Key | None  # only the names (namespace, name); None for all
    prefix: Annotated[str, Meta(max_length=NAME_BYTES_MAX)]  # only texts that begin so; empty for all names
    after: Key | None  # a name; None for the first page
    kind: Annotated[str, Meta(max_length=32)]  # such as "variables"; empty for all
    count_max: Annotated[int, Meta(ge=1, le=PAGE_NAMES_MAX)]
    with_values: bool = False  # of variables
    waited_for: bool = False  # only those for which calls wait
    held: bool = False  # only those that a session holds, such as ephemeral variables

    @property
    def name_prefix(self) -> str:
        return prefix_path(self.namespace, self.prefix)


class Find(ReadOperation[list[Entry]], tag=179):
    """Return the objects of all kinds that have one of these names, with their values."""

    label: ClassVar[str] = "store_find"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 2
    names: Annotated[list[Name], Meta(min_length=1, max_length=PAGE_NAMES_MAX)]


class TimeOfDay(ReadOperation[int], tag=180):
    """Return the time of day at the leader, in milliseconds since 1970."""

    label: ClassVar[str] = "store_time_of_day"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    since: ClassVar[int] = 2


class Changes(ReadOperation["tuple[int, list[tuple[bytes, bytes | None, int]] | None]"], tag=178):
    """Return which variables of a folder changed after a number: [number, [[name, value, number], …]].

    A value of None stands for a deletion. Of each variable there is only the last change; the next question
    begins at `number`. None in place of the changes: this replica does not remember all, so list the names.
    A replica that is asked as in "follow" answers when there is a change.
    """

    label: ClassVar[str] = "store_changes"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 2
    namespace: Key | None
    prefix: Annotated[str, Meta(min_length=1, max_length=NAME_BYTES_MAX)]
    seen: Counter

    @property
    def name_prefix(self) -> str:
        return prefix_path(self.namespace, self.prefix)


class Is(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=1):
    """A variable is unset, at this revision, or has an equal value."""

    needs: ClassVar[Needs] = Needs.READ
    name: Name
    expected: Expected


class ReadTogether(ReadOperation["tuple[int, bytes | None, int | None]"], tag=181):
    """Return [number, value, revision] of a variable if all conditions hold at this moment. CONFLICT.

    Every change that the store makes later gets a number above `number`. So the value is that of all moments
    from its revision up to `number`. Value and revision are None if the variable is unset.
    """

    label: ClassVar[str] = "store_read_together"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 3
    variable: Name
    conditions: Annotated[list[Is], Meta(max_length=PARTS_MAX)]


class Holds(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=2):
    """The session holds the lock, lease or claim with this fence."""

    fence: Counter


Condition: TypeAlias = Is | Holds
_LegacyChange: TypeAlias = (
    variable.Set
    | variable.Add
    | variable.Delete
    | queue.Put
    | queue.PutLabelled
    | queue.Ack
    | topic.Publish
    | event.Set
    | event.Clear
)
Change: TypeAlias = _LegacyChange | queue.PutTimed


class Commit(WriteOperation[list[Any]], tag=177):
    """Make all these changes, or none. Answers with the answer of each.

    They are made only if all conditions hold, and if none of them would be refused alone, or would wait.
    Otherwise the answer is that of the first part that stands against it: its code, and [its place, its
    payload]. Places count the conditions, and then the changes. An object has one change at most; a
    `queue_ack` is one of the claim.

    Since version 3 of the cluster, calls that wait for a queue or topic are served when all changes are made.
    """

    label: ClassVar[str] = "store_commit"
    needs: ClassVar[Needs] = Needs.OWN_SESSION  # each part needs what it needs alone
    since: ClassVar[int] = 2
    repeated: ClassVar[tuple[type[Any], ...]] = ()  # changes of which an object may have several
    conditions: Annotated[list[Condition], Meta(max_length=PARTS_MAX)]
    changes: Annotated[list[_LegacyChange], Meta(max_length=PARTS_MAX)]

    def __post_init__(self) -> None:
        if any(change.waits for change in self.changes):
            raise ValueError("a change would wait")
        if has_duplicate_targets(self.changes, self.repeated):
            raise ValueError("an object has several changes")

    @property
    def stores(self) -> Stores:  # type: ignore[override]
        """What the changes leave in the store."""
        return max((change.stores for change in self.changes), default=Stores.NOTHING)

    @property
    def compared_bytes(self) -> int:
        expected = (condition.expected for condition in self.conditions if isinstance(condition, Is))
        return sum(len(value) for value in expected if isinstance(value, bytes))


class CommitInOrder(Commit, tag=182):
    """Make all these changes, or none, as `store_commit`. An object may have several, but not a variable.

    Each has the result that it would have after those before it. A `queue_put_timed` may be among them.
    """

    label: ClassVar[str] = "store_commit_in_order"
    since: ClassVar[int] = 3
    repeated: ClassVar[tuple[type[Any], ...]] = (
        *(queue.Put, queue.Ack, topic.Publish, event.Set, event.Clear),
    )
    changes: Annotated[list[Change], Meta(max_length=PARTS_MAX)]


def has_duplicate_targets(changes: Sequence[Change], repeated: tuple[type[Any], ...] = ()) -> bool:
    """Whether an object has several of these changes, besides those that it may have."""
    single = [change for change in changes if not isinstance(change, repeated)]
    return len(set(map(target_of, single))) < len(single)


def target_of(change: Change) -> tuple[str, bytes | int]:
    """Return what a change is about, with its kind."""
    return type(change).__module__, change.fence if isinstance(change, queue.Ack) else change.name


def find_entry(kind: str, entries: Iterable[Sequence[Any]]) -> Entry | None:
    """Return what an answer to `Find` says of the object of this kind; None if there is none."""
    found = (Entry(*entry) for entry in entries)
    return next((entry for entry in found if entry.kind == kind), None)
