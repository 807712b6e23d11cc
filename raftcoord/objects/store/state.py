"""What concerns several objects at once. It has no objects of its own, and so no state.

Invariants:
  1. A page of names takes a few milliseconds, however many names there are: other clients wait so long.
  2. Once the first change of a transaction is made, none of the others is refused. What was foreseen still
     holds, as only its own changes came in between: waits for queues and topics are served when all are made.
     (Before version 3 of the cluster they were served at once, and an object had one change at most.)
  3. A transaction takes no longer than the longest of single commands: it answers a bounded number of waits
     (see `Context.crowd`), and puts and publishes as many values as one command may.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final, NoReturn

from raftcoord.machine.context import TOO_MANY_HOLDS, Context
from raftcoord.machine.object_kind import TOO_MANY_OBJECTS, ObjectKind, View
from raftcoord.machine.outcome import BEHIND, OK, UPGRADE_NEEDED, Result
from raftcoord.machine.revision_times import RevisionTimes
from raftcoord.machine.session import Session
from raftcoord.machine.snapshot import Stored
from raftcoord.machine.waiting import Waiter
from raftcoord.objects.queue.operations import Put
from raftcoord.objects.store.listing import names_in_order
from raftcoord.objects.store.operations import (
    PAGE_NAMES_MAX,
    Change,
    Changes,
    Clients,
    Commit,
    CommitInOrder,
    Condition,
    Entry,
    Find,
    Holds,
    List,
    ReadTogether,
    TimeOfDay,
)
from raftcoord.objects.topic.operations import Publish
from raftcoord.objects.variable.operations import Set
from raftcoord.objects.variable.packed import Comparison
from raftcoord.objects.variable.state import Variables
from raftcoord.protocol.errors import Code
from raftcoord.protocol.folders import folder_key, folders_of
from raftcoord.protocol.operation import ANSWER_BYTES_MAX, BATCH_ITEMS_MAX
from raftcoord.protocol.versions import DEFERRED_WAKEUPS_SINCE, TRANSACTION_VALUE_LIMIT_SINCE

_ENTRIES_MAX: Final = 300  # of a page, whatever was asked for
_PAGE_BYTES_MAX: Final = 1024 * 1024  # a page ends with the value that passes this
_CHANGES_BYTES_MAX: Final = 1024 * 1024  # and so do the changes that are told at a time
_TOO_MANY_VALUES: Final[Result] = (
    int(Code.LIMIT),
    "a transaction puts and publishes at most 10,000 values; make several of it",
)


class Store(ObjectKind[Any]):
    """Operations on several objects of all kinds."""

    tag = "store"
    has_objects = False

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._kinds: dict[type[Any], ObjectKind[Any]] = {}
        self.on_read(List, self._list)
        self.on_read(Find, self._find)
        self.on_read(TimeOfDay, lambda operation: (OK, context.wall_clock()))
        self.on_read(Changes, self._changes)
        self.on_follow(Changes, self._follow)
        self.on_read(ReadTogether, self._read_together)
        self.on(Commit, self._commit)
        self.on(CommitInOrder, self._commit)

    def _list(self, operation: List) -> Result:
        kinds = [
            kind
            for kind in self.context.kinds.values()
            if kind.has_objects and operation.kind in ("", kind.tag)
        ]
        runs = []
        for kind in kinds:
            ordered = kind.table.runs()
            if ordered is None:
                return OK, [self.context.number, None, None]
            runs.append(ordered)
        entries: list[Any] = []
        entries_max = min(operation.count_max, _ENTRIES_MAX)
        seen, looked_at, size_bytes = None, 0, 0
        after = operation.after or b""
        for name, place in names_in_order(runs, operation.namespace, operation.prefix.encode(), after):
            if name != seen and looked_at >= PAGE_NAMES_MAX:
                return OK, [self.context.number, seen, entries]
            seen, looked_at = name, looked_at + 1
            kind = kinds[place]
            view = kind.view(name)
            if view is None or (operation.waited_for and not any(view.lines)):
                continue
            if operation.held and not view.holders:
                continue
            is_full = len(entries) >= entries_max or size_bytes > _PAGE_BYTES_MAX
            if is_full and name != entries[-1][0]:
                return OK, [self.context.number, entries[-1][0], entries]
            entries.append(self._entry(name, kind.tag, view, with_value=operation.with_values))
            size_bytes += len(entries[-1].value or b"")
        return OK, [self.context.number, None, entries]

    def _find(self, operation: Find) -> Result:
        entries: list[Entry] = []
        size_bytes = 0
        for name in operation.names:
            for kind in self.context.kinds.values():
                view = kind.view(name) if kind.has_objects and name in kind.table else None
                if view is not None and size_bytes <= ANSWER_BYTES_MAX:
                    entries.append(self._entry(name, kind.tag, view, with_value=True))
                    size_bytes += len(view.value or b"")
        return OK, entries

    def _entry(self, name: bytes, kind: str, view: View, *, with_value: bool) -> Entry:
        context, waits = self.context, sum(map(len, view.lines))
        return Entry(
            name,
            kind,
            view.size_bytes,
            view.revision,
            self._clients(view.holders) if view.holders else [],
            waits,
            view.value if with_value else None,
            self._clients(view.waiters) if waits else [],
            view.length,
            view.dead_letters,
            context.ago_ms(context.moments.when_ms(view.revision) if view.revision else None),
            context.ago_ms(view.waits_since_ms) if waits else None,
        )

    def _clients(self, sessions: Sequence[int]) -> Clients:
        """Return the names of clients; the session of a holder may have ended."""
        known = self.context.sessions
        return [(one, known[one].client_name if one in known else "") for one in sessions]

    # Changes in a folder.

    @property
    def _variables(self) -> Variables:
        variables = self.context.kinds[Variables.tag]
        assert isinstance(variables, Variables)
        return variables

    def _changes(self, operation: Changes) -> Result:
        if self.context.version < operation.since:
            return UPGRADE_NEEDED
        number, recent = self.context.number, self._variables.recent
        if operation.seen < recent.complete_from:
            return OK, [number, None]
        folder = folder_key(operation.namespace, operation.prefix)
        found = recent.names_since(operation.seen, operation.prefix.encode())
        changes: list[Any] = []
        size_bytes = 0
        for name, changed in reversed(found.items()):
            if folder not in folders_of(name):
                continue
            if size_bytes > _CHANGES_BYTES_MAX:
                return OK, [changes[-1][2], changes]
            view = self._variables.view(name)
            value = None if view is None else view.value
            size_bytes += len(value or b"")
            changes.append([name, value, changed])
        return OK, [number, changes]

    def _follow(self, operation: Changes) -> Result | None:
        if operation.seen > self.context.number:
            return BEHIND
        answer = self._changes(operation)
        return None if answer[0] == OK and answer[1][1] == [] else answer

    # Transactions.

    def _read_together(self, operation: ReadTogether) -> Result:
        comparison = Comparison(self.context.version)
        if not all(
            self._variables.matches(one.name, one.expected, comparison) for one in operation.conditions
        ):
            return int(Code.CONFLICT), None
        view = self._variables.view(operation.variable)
        found = (None, None) if view is None else (view.value, view.revision)
        return OK, [self.context.number, *found]

    def _commit(self, session: Session, sequence: int, operation: Commit) -> Result:
        conditions, changes = operation.conditions, operation.changes
        comparison = Comparison(self.context.version)
        for place, condition in enumerate(conditions):
            if not self._is_met(session, condition, comparison):
                return int(Code.CONFLICT), [place, None]
        refusal = self._refusal(session, changes)
        if refusal is not None:
            place, (code, payload) = refusal
            return code, [len(conditions) + place, payload]
        if self.context.version >= DEFERRED_WAKEUPS_SINCE:
            self.context.put_off = {}
        kinds = self._kinds_by_change()
        answers = [kinds[type(one)].handlers[type(one)](session, sequence, one)[1] for one in changes]
        put_off, self.context.put_off = self.context.put_off, None
        for item, serve in (put_off or {}).items():
            serve(item)
        return OK, answers

    def _kinds_by_change(self) -> dict[type[Any], ObjectKind[Any]]:
        if not self._kinds:
            self._kinds = {one: kind for kind in self.context.kinds.values() for one in kind.handlers}
        return self._kinds

    def _is_met(self, session: Session, condition: Condition, comparison: Comparison) -> bool:
        if isinstance(condition, Holds):
            return condition.fence in session.holds
        return self._variables.matches(condition.name, condition.expected, comparison)

    def _refusal(self, session: Session, changes: list[Change]) -> tuple[int, Result] | None:
        """Return the first change that would be refused, and why: invariant 2."""
        made: defaultdict[str, set[bytes]] = defaultdict(set)
        earlier: defaultdict[tuple[str, bytes], list[Change]] = defaultdict(list)
        grants = values = 0
        for place, change in enumerate(changes):
            kind = self._kinds_by_change()[type(change)]
            before = earlier[kind.tag, change.name]
            refusal = kind.foresee(session, change, before)
            before.append(change)
            if refusal is None and change.stores and change.name not in kind.table:
                made[kind.tag].add(change.name)
                refusal = None if kind.has_room_for(len(made[kind.tag])) else TOO_MANY_OBJECTS
            if isinstance(change, Put | Publish):
                values += len(change.values)
                if (
                    refusal is None
                    and values > BATCH_ITEMS_MAX
                    and self.context.version >= TRANSACTION_VALUE_LIMIT_SINCE
                ):
                    refusal = _TOO_MANY_VALUES
            if refusal is None and isinstance(change, Set) and change.ephemeral:
                grants += 1
                refusal = None if self.context.may_hold(session, grants) else TOO_MANY_HOLDS
            if refusal is not None:
                return place, refusal
        return None

    # It has no objects, and nobody waits for one.

    def remove_waiter(self, waiter: Waiter) -> NoReturn:
        raise AssertionError(f"nothing waits here: {waiter!r}")

    def serve(self, name: bytes) -> None:
        """Do nothing: nobody waits here."""

    # It stores what is known of all of them: when they changed.

    def stored(self) -> list[Stored]:
        return [self.context.moments] if self.context.moments else []

    def decode(self, fields: list[Any]) -> RevisionTimes:
        (packed,) = fields
        self.context.moments = RevisionTimes(self.context.copies.generation, packed)
        return self.context.moments
