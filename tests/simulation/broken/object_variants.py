"""Planted bugs in the state machine: events, semaphores, topics and time."""

import asyncio
from collections import OrderedDict
from collections.abc import Iterator
from itertools import islice
from typing import Any

import msgspec

from raftcoord.machine.context import Context
from raftcoord.machine.deadlines import Deadlines, lane_of
from raftcoord.machine.object_kind import ObjectView
from raftcoord.machine.outcome import OK, Result
from raftcoord.machine.sorted_list import SortedList
from raftcoord.machine.tombstones import Tombstones
from raftcoord.objects.barrier.state import Barriers
from raftcoord.objects.event.operations import Set
from raftcoord.objects.event.state import Events
from raftcoord.objects.latch.operations import CountDown
from raftcoord.objects.latch.state import Latches
from raftcoord.objects.semaphore.operations import Acquire
from raftcoord.objects.semaphore.state import Semaphores
from raftcoord.objects.store import state as store_state
from raftcoord.objects.topic.operations import Publish, PublishPartial
from raftcoord.objects.topic.state import Topics
from raftcoord.objects.variable.history import RecentChanges
from raftcoord.objects.variable.state import Lifetime, Variables
from raftcoord.protocol.values import pack_value
from tests.simulation.broken.registry import patched, variant

# Events.


@variant
def event_wakes_newest_first() -> Iterator[None]:
    """An event's waiters are woken in reverse order."""
    set_event = Events._set

    def broken(self: Any, session: Any, sequence: int, operation: Set) -> Result:
        event = self.table.get(operation.name)
        if event is not None:
            event.waiters = OrderedDict(reversed(event.waiters.items()))
        return set_event(self, session, sequence, operation)

    with patched(Events, _set=broken):
        yield


@variant
def event_wakes_one() -> Iterator[None]:
    """An event wakes only its first waiter."""
    set_event = Events._set

    def broken(self: Any, session: Any, sequence: int, operation: Set) -> Result:
        event = self.table.get(operation.name)
        later = list(event.waiters.items())[1:] if event is not None else []
        for key, _ in later:
            del event.waiters[key]
        result = set_event(self, session, sequence, operation)
        if event is not None:
            event.waiters.update(later)
        return result

    with patched(Events, _set=broken):
        yield


# Semaphores.


@variant
def semaphore_overbooked() -> Iterator[None]:
    """A semaphore grants one extra lease to non-blocking callers."""
    acquire = Semaphores._acquire

    def broken(self: Any, session: Any, sequence: int, operation: Acquire) -> Result:
        semaphore = self.table.get(operation.name)
        is_taken = semaphore is not None and len(semaphore.leases) == operation.max_leases
        if is_taken and not operation.wait:
            self.context.touch(semaphore)
            return OK, self._grant(semaphore, session)
        return acquire(self, session, sequence, operation)

    with patched(Semaphores, _acquire=broken):
        yield


@variant
def configured_semaphore_uses_callers_limit() -> Iterator[None]:
    """A semaphore whose limit was lowered still grants as many leases as the caller declares."""
    acquire = Semaphores._acquire

    def broken(self: Any, session: Any, sequence: int, operation: Acquire) -> Result:
        semaphore = self.table.get(operation.name)
        if semaphore is not None and semaphore.max_leases <= len(semaphore.leases) < operation.max_leases:
            self.context.touch(semaphore)
            return OK, self._grant(semaphore, session)
        return acquire(self, session, sequence, operation)

    with patched(Semaphores, _acquire=broken):
        yield


@variant
def ended_session_keeps_leases() -> Iterator[None]:
    """A session's leases stay held after it ends."""
    with patched(Semaphores, release=lambda self, sessions, holds: ()):
        yield


@variant
def anonymous_semaphores_stay() -> Iterator[None]:
    """An anonymous semaphore is kept after its last holder and waiter are gone."""
    acquire = Semaphores._acquire

    def broken(self: Any, session: Any, sequence: int, operation: Acquire) -> Result:
        return acquire(self, session, sequence, msgspec.structs.replace(operation, stays=True))

    with patched(Semaphores, _acquire=broken):
        yield


@variant
def held_semaphore_deleted_as_idle() -> Iterator[None]:
    """`raftcoord rm` deletes a semaphore that has a lease."""
    with patched(Semaphores, view=lambda self, name: ObjectView(self.table[name].size_bytes)):
        yield


# Topics.


@variant
def omitted_limits_are_reset() -> Iterator[None]:
    """A publish resets the retention limits that it omits."""
    publish = Topics._publish

    def broken(self: Any, session: Any, sequence: int, operation: Any) -> Result:
        if type(operation) is PublishPartial:
            operation = operation.with_defaults(Publish)
        return publish(self, session, sequence, operation)

    with patched(Topics, _publish=broken):
        yield


# Time.


def _local_ms() -> int:
    return int(asyncio.get_running_loop().time() * 1000)


@variant
def topic_age_by_local_clock() -> Iterator[None]:
    """Each replica takes the age of topic messages from its own clock."""
    publish = Topics._publish

    def broken(self: Any, *arguments: Any) -> Result:
        context: Context = self.context
        cluster_ms, context.now_ms = context.now_ms, _local_ms()
        try:
            return publish(self, *arguments)
        finally:
            context.now_ms = cluster_ms

    with patched(Topics, _publish=broken):
        yield


@variant
def ttl_by_local_clock() -> Iterator[None]:
    """Each replica measures a variable's TTL with its own clock."""
    set_variable = Variables._set

    def broken(self: Any, *arguments: Any) -> Result:
        context: Context = self.context
        cluster_ms, context.now_ms = context.now_ms, context.now_ms + _local_ms() % 20
        try:
            return set_variable(self, *arguments)
        finally:
            context.now_ms = cluster_ms

    with patched(Variables, _set=broken):
        yield


@variant
def expired_by_local_clock() -> Iterator[None]:
    """Deadlines expire slightly early, depending on the clock of the replica that applies the entry."""
    take_due = Deadlines.pop_due
    with patched(
        Deadlines, pop_due=lambda self, now_ms, lane: take_due(self, now_ms + _local_ms() % 50, lane)
    ):
        yield


@variant
def ttl_outlives_its_value() -> Iterator[None]:
    """A value's TTL carries over to the value that replaces it."""

    def broken(self: Any, variable: Any) -> None:
        if variable.owner:
            self.context.remove_hold(variable.owner, variable.revision)
            variable.lifetime = Lifetime(variable.deadline_ms)

    with patched(Variables, _clear_ttl_and_owner=broken):
        yield


@variant
def update_forgets_ttl() -> Iterator[None]:
    """A value that is computed from an expiring value never expires."""
    replace_value = Variables._replace_value

    def broken(self: Any, variable: Any, value: bytes) -> Result:
        if variable.owner:
            return replace_value(self, variable, value)
        return Variables._assign(self, variable.name, value, 0)

    with patched(Variables, _replace_value=broken):
        yield


@variant
def update_forgets_owner() -> Iterator[None]:
    """A value that is computed from an ephemeral value outlives the owner's session."""

    def broken(self: Any, variable: Any, value: bytes) -> Result:
        return Variables._assign(self, variable.name, value, variable.deadline_ms)

    with patched(Variables, _replace_value=broken):
        yield


@variant
def ephemeral_kept() -> Iterator[None]:
    """An ephemeral variable stays set after its session ends."""
    with patched(Variables, release=lambda self, sessions, holds: ()):
        yield


# Latches and barriers.


@variant
def latch_forgotten_when_open() -> Iterator[None]:
    """A latch is dropped when its count reaches 0, so later calls wait indefinitely."""
    count_down = Latches._count_down

    def broken(self: Any, session: Any, sequence: int, operation: CountDown) -> Result:
        result = count_down(self, session, sequence, operation)
        if result == (OK, 0) and operation.name in self.table:
            del self.table[operation.name]
        return result

    with patched(Latches, _count_down=broken):
        yield


@variant
def barrier_not_broken_by_leaving_party() -> Iterator[None]:
    """A party that gives up does not break the barrier, so the others wait for one more."""

    def broken(self: Any, waiter: Any) -> None:
        barrier = self.table[waiter.name]
        self.context.touch(barrier)
        del barrier.waiters[waiter.session, waiter.sequence]
        if not barrier.waiters:
            del self.table[waiter.name]

    with patched(Barriers, remove_waiter=broken):
        yield


@variant
def barrier_calls_no_roll() -> Iterator[None]:
    """The last party opens a barrier without asking whether the waiting parties are alive."""
    with patched(Barriers, _call_roll=lambda *_: False):
        yield


@variant
def barrier_calls_the_roll_only_once() -> Iterator[None]:
    """A party that arrives during a roll call starts no new one, so a party that has died since passes."""
    call_roll = Barriers._call_roll

    def broken(self: Any, barrier: Any, last: int) -> bool:
        return barrier.roll is None and call_roll(self, barrier, last)

    with patched(Barriers, _call_roll=broken):
        yield


@variant
def deleted_topic_leaves_no_tombstone() -> Iterator[None]:
    """A subscriber that started before its topic existed is not told of the topic's deletion."""
    with patched(Tombstones, number_of=lambda *_: 0):
        yield


# Names.


@variant
def listing_page_skips_first_name() -> Iterator[None]:
    """Every page of names after the first omits its first name."""
    in_order = store_state.names_in_order

    def broken(runs: Any, namespace: Any, prefix: bytes, after: bytes) -> Any:
        names = in_order(runs, namespace, prefix, after)
        return islice(names, 1, None) if after else names

    with patched(store_state, names_in_order=broken):
        yield


@variant
def deleted_names_listed() -> Iterator[None]:
    """A deleted variable that has waiters is listed as if it had a value."""
    view = Variables.view

    def broken(self: Any, name: bytes) -> ObjectView | None:
        return view(self, name) or ObjectView(0, value=pack_value("old"))

    with patched(Variables, view=broken):
        yield


# Transactions.


@variant
def transaction_half_applied() -> Iterator[None]:
    """A transaction applies its changes one by one, up to the first that is rejected."""
    with patched(store_state.Store, _precheck_changes=lambda self, session, changes: None):
        yield


@variant
def transaction_overwrites() -> Iterator[None]:
    """A transaction commits although a value that it read has changed."""
    with patched(store_state.Store, _is_met=lambda *_: True):
        yield


@variant
def replaced_deadlines_stay() -> Iterator[None]:
    """When an object's deadline changes, its old entry stays in the order of expiry."""
    set_deadline = Deadlines.set

    def broken(self: Any, kind: Any, name: bytes, deadline_ms: int, number: int) -> None:
        previous = self._shard_of(name).get((kind.tag, name))
        set_deadline(self, kind, name, deadline_ms, number)
        if previous is not None:
            self._insert(previous, lane_of(kind.tag, name))

    with patched(Deadlines, set=broken):
        yield


@variant
def late_party_breaks_nothing() -> Iterator[None]:
    """A party that gives up before its arrival is applied does not break a barrier that has waiters."""

    def broken(self: Any, session: Any, sequence: int, operation: Any) -> Result:
        return self.context.cancel(session, sequence, operation.target)

    with patched(Barriers, _leave=broken):
        yield


@variant
def prefix_watch_returns_only_first_page() -> Iterator[None]:
    """A prefix watch gets the first page of many changes and is told that there are no more."""
    changes = store_state.Store._changes

    def broken(self: Any, operation: Any) -> Result:
        code, payload = changes(self, operation)
        return code, [self.context.number, payload[1]] if code == OK else payload

    with patched(store_state.Store, _changes=broken):
        yield


@variant
def emptied_blocks_keep_their_first_name() -> Iterator[None]:
    """When a block of a sorted table empties, its first name stays in the index and misdirects lookups."""
    discard = SortedList.discard

    def broken(names: Any, name: bytes) -> None:
        firsts = list(names._first_values)
        discard(names, name)
        if len(names._first_values) < len(firsts):
            names._first_values = firsts

    with patched(SortedList, discard=broken):
        yield


@variant
def change_history_trusted_after_restore() -> Iterator[None]:
    """After a snapshot restore, a replica treats its recent changes as the complete history."""
    with patched(RecentChanges, reset=lambda recent, number: None):
        yield
