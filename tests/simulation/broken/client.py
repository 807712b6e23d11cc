"""Planted bugs in the client: retries, acknowledgements, undoing grants and session lifetime."""

from collections.abc import Iterator
from typing import Any

import msgspec

from raftcoord.client.grants.holdings import Holdings
from raftcoord.client.session import call as calls
from raftcoord.client.session.dispatcher import Dispatcher
from raftcoord.client.session.keepalive import Heartbeat
from raftcoord.client.session.send_queue import SendQueue
from raftcoord.client.session.state import ClientSession, SessionState
from raftcoord.objects.queue.operations import Claim, Get
from raftcoord.protocol.errors import Code, NoAnswer
from tests.simulation.broken.registry import patched, variant

# Retries and acknowledgements.


@variant
def retry_uses_new_sequence() -> Iterator[None]:
    """After a reconnect, a request is resent under a new sequence number."""
    calls_to_resend = SessionState.calls_to_resend

    def broken(state: Any) -> Any:
        for call in calls_to_resend(state):
            if state.blocking.pop(call.sequence, None) is not None:
                call.state = calls.State.UNSENT
                state.assign(call)
        return calls_to_resend(state)

    with patched(SessionState, calls_to_resend=broken):
        yield


@variant
def requests_not_resent_after_reconnect() -> Iterator[None]:
    """Unanswered requests are not resent after a reconnect."""
    with patched(SessionState, calls_to_resend=lambda state: []):
        yield


@variant
def registered_waits_not_resent() -> Iterator[None]:
    """After a reconnect, the client resends unanswered requests but not registered waits."""

    def broken(state: Any) -> Any:
        return [call for call in state.blocking.values() if call.state is calls.State.SENT]

    with patched(SessionState, calls_to_resend=broken):
        yield


@variant
def idle_client_delays_acknowledgment() -> Iterator[None]:
    """An item that arrived just before a disconnect is not acknowledged until the next call."""
    with patched(Dispatcher, attach=lambda self, connection: self.send_queue.attach(connection)):
        yield


@variant
def waits_end_with_their_session() -> Iterator[None]:
    """Calls that wait for a lock fail when their session ends."""
    with patched(Dispatcher, should_retry=lambda self, operation, ended: False):
        yield


@variant
def wait_continues_after_lock_loss() -> Iterator[None]:
    """A client that holds one lock and waits for another gets the second in a new session, without the
    first.
    """
    with patched(Dispatcher, _has_lost_since=lambda self, ended: False):
        yield


@variant
def unanswered_requests_acknowledged() -> Iterator[None]:
    """The client acknowledges every request it has sent, even those without a response."""
    with patched(SessionState, floor=property(lambda state: state.last_sequence)):
        yield


@variant
def items_confirmed_before_taken() -> Iterator[None]:
    """Items are acknowledged on arrival, before the caller has taken them."""
    deliver = Dispatcher._deliver

    def broken(self: Any, call: Any, code: int, payload: Any) -> None:
        deliver(self, call, code, payload)
        if call.state is calls.State.GRANTED:
            self._state.acknowledge(call, took=True)
            self._confirm_soon()

    with patched(Dispatcher, _deliver=broken):
        yield


# Undoing grants.


@variant
def items_of_cancelled_get_kept() -> Iterator[None]:
    """Items delivered to a cancelled call are not returned to the queue."""
    undo = Dispatcher._undo

    def broken(self: Any, call: Any, payload: Any) -> None:
        if isinstance(call.operation, Get | Claim):
            self._state.acknowledge(call)
        else:
            undo(self, call, payload)

    with patched(Dispatcher, _undo=broken):
        yield


@variant
def lock_of_cancelled_acquire_kept() -> Iterator[None]:
    """A lock granted to a cancelled call is not released."""
    undo = Dispatcher._undo

    def broken(self: Any, call: Any, payload: Any) -> None:
        if not isinstance(call.operation, Get | Claim):
            self._state.acknowledge(call)
        else:
            undo(self, call, payload)

    with patched(Dispatcher, _undo=broken):
        yield


@variant
def taken_items_returned() -> Iterator[None]:
    """Items are returned to the queue although the caller has taken them."""
    take = Dispatcher._accept_grant

    def broken(self: Any, call: Any) -> None:
        if isinstance(call.operation, Get | Claim):
            self._undo(call, None)
        else:
            take(self, call)

    with patched(Dispatcher, _accept_grant=broken):
        yield


@variant
def released_under_wrong_fence() -> Iterator[None]:
    """A lock is released with the fencing token of an earlier grant."""
    take = Holdings.remove

    def broken(holdings: Any, hold: Any = None) -> Any:
        taken = take(holdings, hold)
        return msgspec.structs.replace(taken, fence=taken.fence - 1)

    with patched(Holdings, remove=broken):
        yield


@variant
def indeterminate_reported_as_not_applied() -> Iterator[None]:
    """A call that was sent and then timed out is reported as having had no effect."""
    with patched(calls, OutcomeUnknown=NoAnswer):
        yield


# Session lifetime.


@variant
def ttl_measured_from_response() -> Iterator[None]:
    """The client measures its TTL from the keep-alive response instead of the request."""
    renew = ClientSession.renew
    with patched(ClientSession, renew=lambda session, sent_at, now: renew(session, now, now)):
        yield


@variant
def client_trusts_session_beyond_ttl() -> Iterator[None]:
    """The client considers its session alive for longer than the TTL."""
    renew = ClientSession.renew

    def broken(session: Any, sent_at: float, now: float) -> None:
        renew(session, sent_at + session.ttl_s, now)

    with patched(ClientSession, renew=broken):
        yield


@variant
def client_trusts_session_until_notified() -> Iterator[None]:
    """The client considers its session alive until a timer or a replica reports otherwise."""
    with patched(ClientSession, is_alive=lambda session, now: session.id != 0 and not session.lost):
        yield


@variant
def second_busy_response_not_retried() -> Iterator[None]:
    """A call that a busy replica rejects twice on one connection is never retried."""

    def broken(send_queue: Any, call: Any, connection: Any) -> None:
        if connection is send_queue.connection:
            send_queue.retries.append(call)
            send_queue.pump()

    with patched(SendQueue, _retry=broken):
        yield


@variant
def late_grant_without_its_payload() -> Iterator[None]:
    """When the response to a cancellation reports a grant, the client drops the grant's payload."""
    take = Dispatcher._on_target_response

    def broken(dispatcher: Any, call: Any, target: Any, code: int, payload: Any) -> None:
        take(dispatcher, call, target, code, [payload[0], None] if isinstance(payload, list) else payload)

    with patched(Dispatcher, _on_target_response=broken):
        yield


@variant
def silent_replica_not_detected() -> Iterator[None]:
    """A replica that has responded once is considered alive as long as the connection stays open."""
    tick = Heartbeat._tick

    def broken(heartbeat: Any) -> None:
        tick(heartbeat)
        heartbeat._connection.has_received = True

    with patched(Heartbeat, _tick=broken):
        yield


@variant
def rejected_release_not_retried() -> Iterator[None]:
    """A release that the store rejects because of a limit is not retried, so the grant stays held."""
    handle = Dispatcher._handle_interim_response

    def broken(self: Any, call: Any, code: int) -> bool:
        return code != Code.LIMIT and handle(self, call, code)

    with patched(Dispatcher, _handle_interim_response=broken):
        yield


@variant
def cancel_overtakes_its_wait() -> Iterator[None]:
    """As in 0.6.0, a timeout cancels a wait that no leader has seen, and reports "not ready"."""
    expire = Dispatcher._expire

    def broken(self: Any, call: Any) -> None:
        expire(self, call)
        if call.is_overdue and call.state is calls.SENT:
            self._cancel(call)
        call.is_overdue = False

    with patched(Dispatcher, _expire=broken):
        yield
