"""Planted bugs in the state machine: sessions, waits, queues, loans and variables."""

import asyncio
from collections.abc import Iterator
from typing import Any

from raftcoord.machine import session_cleanup
from raftcoord.machine.context import Context
from raftcoord.machine.machine import Machine
from raftcoord.machine.object_kind import ObjectKind
from raftcoord.machine.outcome import CANCELLED, OK, Applied, Result
from raftcoord.machine.session import Session
from raftcoord.machine.session_cleanup import SessionCleanup
from raftcoord.objects.queue.operations import Get
from raftcoord.objects.queue.replica.items import without_position
from raftcoord.objects.queue.replica.state import Queues
from raftcoord.objects.variable.operations import Delete
from raftcoord.objects.variable.state import Variables
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import OpenSession
from tests.simulation.broken.registry import patched, variant

# Sessions.


@variant
def no_dedupe() -> Iterator[None]:
    """A retried request is applied again."""

    apply_command = Machine._apply_command

    def broken(machine: Any, command: Command[Any]) -> Result:
        session = machine._context.sessions.get(command.session)
        if session is not None:
            session.results.pop(command.sequence, None)
        return apply_command(machine, command)

    with patched(Machine, _apply_command=broken):
        yield


@variant
def session_opened_twice() -> Iterator[None]:
    """A retried hello opens a second session."""
    open_session = Machine._open_session

    def broken(machine: Any, operation: OpenSession, *token: str) -> Result:
        machine._by_nonce.pop(operation.nonce, None)
        return open_session(machine, operation, *token)

    with patched(Machine, _open_session=broken):
        yield


@variant
def expiry_by_local_clock() -> Iterator[None]:
    """Each replica expires idle sessions by its own clock."""
    apply = Machine.apply

    def broken(machine: Any, now_ms: int, commands: list[Any]) -> Applied:
        local_ms = asyncio.get_running_loop().time() * 1000
        heard_ms = machine.__dict__.setdefault("heard_ms", {})
        heard_ms.update({command.session: local_ms for command in commands})
        applied = apply(machine, now_ms, commands)
        sessions = machine._context.sessions.values()
        machine._end_sessions(
            [s for s in sessions if local_ms - heard_ms.setdefault(s.id, local_ms) > s.ttl_ms]
        )
        return applied

    with patched(Machine, apply=broken):
        yield


@variant
def stamped_by_local_clock() -> Iterator[None]:
    """Each replica takes a batch's timestamp from its own clock."""
    apply = Machine.apply

    def broken(machine: Any, now_ms: int, commands: list[Any]) -> Applied:
        return apply(machine, int(asyncio.get_running_loop().time() * 1000), commands)

    with patched(Machine, apply=broken):
        yield


@variant
def floor_drops_answered_waits() -> Iterator[None]:
    """The acknowledgement floor also drops wait results, which the client may not have received."""
    confirm = Session.confirm

    def broken(session: Any, acked: Any) -> Any:
        session.registered.clear()
        return confirm(session, acked)

    with patched(Session, confirm=broken):
        yield


@variant
def cancel_forgets_grant() -> Iterator[None]:
    """A CANCEL that arrives after the grant reports that nothing was granted."""
    cancel = Context.cancel

    def broken(context: Context, session: Any, sequence: int, target: int) -> Result:
        if target in session.results:
            return OK, list(CANCELLED)
        return cancel(context, session, sequence, target)

    with patched(Context, cancel=broken):
        yield


@variant
def cancelled_wait_stays_queued() -> Iterator[None]:
    """A cancelled wait is served anyway."""
    cancel = Context.cancel

    def broken(context: Context, session: Any, sequence: int, target: int) -> Result:
        if target in session.waits:
            return OK, list(CANCELLED)
        return cancel(context, session, sequence, target)

    with patched(Context, cancel=broken):
        yield


@variant
def ended_session_keeps_waits() -> Iterator[None]:
    """A session's waits stay queued after it ends."""
    end = Machine._end_sessions

    def broken(machine: Any, sessions: list[Any]) -> None:
        waits = [dict(session.waits) for session in sessions]
        for session in sessions:
            session.waits.clear()
        end(machine, sessions)
        for session, left in zip(sessions, waits, strict=True):
            session.waits.update(left)

    with patched(Machine, _end_sessions=broken):
        yield


@variant
def session_cleanup_stops_after_first_batch() -> Iterator[None]:
    """Cleanup of an ended session stops after the first batch."""

    def broken(cleanup: Any) -> None:
        cleanup._hold_budget = cleanup._wait_budget = session_cleanup.RELEASED_PER_BATCH_MAX

    with patched(SessionCleanup, begin_batch=broken):
        yield


@variant
def older_cleanups_use_up_batch_budget() -> Iterator[None]:
    """Cleanup of earlier sessions uses up the batch's budget for the sessions that end in it."""
    begin, cancel_waits = SessionCleanup.begin_batch, SessionCleanup._cancel_waits
    left: list[tuple[int, int]] = []

    def noting(cleanup: Any, sessions: Any) -> None:
        cancel_waits(cleanup, sessions)
        left.append((cleanup._hold_budget, cleanup._wait_budget))

    def broken(cleanup: Any) -> None:
        left.clear()
        begin(cleanup)
        if left:
            cleanup._hold_budget, cleanup._wait_budget = left[0]

    with patched(SessionCleanup, begin_batch=broken, _cancel_waits=noting):
        yield


# Queues.


@variant
def ended_session_loses_loaned_items() -> Iterator[None]:
    """Unacknowledged items are lost when their session ends."""
    with patched(Queues, release=lambda self, sessions, holds: ()):
        yield


@variant
def items_return_to_tail() -> Iterator[None]:
    """Returned items go behind items that were put later."""
    release = Queues.release

    def append(self: Any, queue: Any, items: Any, *place: Any) -> None:
        self.append(queue, list(map(without_position, items)))

    def broken(self: Any, sessions: Any, holds: Any) -> Any:
        with patched(Queues, requeue=append):
            return release(self, sessions, holds)

    with patched(Queues, release=broken):
        yield


@variant
def getters_overtake() -> Iterator[None]:
    """A getter that finds enough items overtakes getters that wait for more."""
    get = Queues._get_from

    def broken(self: Any, queue: Any, session: Any, sequence: int, operation: Get) -> Result:
        if 0 < operation.count <= len(queue.items):
            return OK, self._lend(queue, session, sequence, operation.count)
        return get(self, queue, session, sequence, operation)

    with patched(Queues, _get_from=broken):
        yield


# Variables.


@variant
def deletion_does_not_wake_watchers() -> Iterator[None]:
    """Deleting a variable does not wake its watchers."""
    delete = Variables._delete

    def broken(self: Any, session: Any, sequence: int, operation: Delete) -> Result:
        with patched(Variables, _can_serve=staticmethod(lambda variable, waiter: False)):
            return delete(self, session, sequence, operation)

    with patched(Variables, _delete=broken):
        yield


@variant
def wait_queue_limit_off_by_one() -> Iterator[None]:
    """A wait queue accepts one waiter more than its limit."""
    can_enqueue = Context.can_enqueue
    with patched(Context, can_enqueue=lambda self, wait_queue: can_enqueue(self, range(len(wait_queue) - 1))):
        yield


@variant
def object_limit_off_by_one() -> Iterator[None]:
    """An object kind accepts one object fewer than its limit."""
    has_room_for = ObjectKind.has_room_for
    with patched(ObjectKind, has_room_for=lambda self, count: has_room_for(self, count + 1)):
        yield


@variant
def session_origin_not_recorded() -> Iterator[None]:
    """A session does not record its client's host and process."""
    with patched(Machine, _record_origin=lambda self, session, origin: None):
        yield
