"""Makes the calls of a client in one session at a time: answers, cancels and undoes them.

`send_queue.py` sends them, and `call.py` has the table of their states.

Invariants:
  1. Every awaited call ends: with its answer, at its deadline, or with the session or the client.
  2. After a call was sent, it is repeated under its sequence on every new connection, until it or the CANCEL
     that replaces it is answered.
  3. If a call is granted after its caller was cancelled or timed out, the grant is undone: items return to
     their queue, locks and leases are released.
  4. Once the end of the session was sent, no caller accepts a grant: the replicas may have undone it.
  5. Before the first session, every call has a timeout: a wrong address must not look like a long wait.
  6. No caller accepts a grant after the session has expired by the clock, however late timers are: others may
     have got it.
  7. If the session ends, reads and waits for a grant are made again in the next one, with the same deadline.
     What the old session may have got has ended with it.
  8. Whoever has lost something with the session, and waits for something else, gets `SessionLost` instead:
     inside `with a: with b:`, nobody may get `b` and go on without `a`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final
from weakref import WeakKeyDictionary

from raftcoord.client.logs import get_logger
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.ownership import Owner, current_owner, parent_owner
from raftcoord.client.session.call import (
    CANCELLED,
    GRANTED,
    RETURN,
    SENT,
    UNANSWERED,
    UNSENT,
    Call,
    Registered,
)
from raftcoord.client.session.grant_handoff import Accept, current_acceptor, receipt
from raftcoord.client.session.send_queue import SendQueue
from raftcoord.client.session.state import ClientSession, SessionState
from raftcoord.protocol.errors import ClientClosed, Code, LimitReached, RaftcoordError, SessionLost
from raftcoord.protocol.operation import Operation, ResultT, name_of, without_waiting
from raftcoord.protocol.sessions import Cancel, CloseSession, Confirm, Return
from raftcoord.protocol.values import unpack_value
from raftcoord.runtime import Runtime

logger = get_logger(__name__)

REGISTERED_MAX: Final = 10_000  # waits in the log at a time; further ones raise LimitReached
HINT_AFTER_S: Final = 5.0  # how long a wait without a timeout may last before its hint is logged
HINTS_MAX: Final = 100  # names for which a client logs one
# So long after its deadline, a wait may learn how it ended; from the next leader, so long after the last one.
CANCEL_GRACE_S: Final = 1.0

_OK: Final = int(Code.OK)
_TOO_LARGE: Final = int(Code.TOO_LARGE)
_WAITING: Final = int(Code.WAITING)
_BUSY: Final = int(Code.BUSY)
_READ_AGAIN: Final = int(Code.READ_AGAIN)
_LIMIT: Final = int(Code.LIMIT)
_NOT_FINAL: Final = frozenset({_WAITING, _BUSY, _LIMIT})


class Dispatcher:
    """All calls of one client; belongs to the event loop that created it.

    Args:
        timeout_s: for calls that do not wait and have no timeout of their own, in seconds.
        connect: called if there is a call and no connection.
        why_unanswered: returns, in one line, why a call has no answer, given whether it `was_sent`.
        end_if_expired: replaces the session if it has expired by the clock.
    """

    def __init__(
        self,
        session: ClientSession,
        timeout_s: float,
        runtime: Runtime,
        connect: Callable[[], None],
        timeout_reason: Callable[..., str],
        end_if_expired: Callable[[], None],
    ) -> None:
        self.send_queue = SendQueue(session, runtime, connect, self._fail)
        self._timeout_s = timeout_s
        self._now = runtime.clock.now
        self._timeout_reason = timeout_reason
        self._end_if_expired = end_if_expired
        self._loop = asyncio.get_running_loop()
        self._closed = False
        self._is_ending = False  # the end of the session was sent
        self._had_session = False
        self._detached_at = float("-inf")
        self.sessions_ended = 0
        # Who lost something with a session: with which one last, as they are counted.
        self._last_loss_by_owner: WeakKeyDictionary[Owner, int] = WeakKeyDictionary()
        self._progress = asyncio.Event()  # while closing: a call was answered, registered or taken
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._hinted: set[bytes] = set()  # names for which a hint was logged
        self._confirm_handle: asyncio.Handle | None = None
        self._confirm_call: Call | None = None  # the last one that was sent

    def __repr__(self) -> str:
        return f"<Dispatcher {self.send_queue!r}>"

    @property
    def session(self) -> ClientSession:
        """The present session."""
        return self.send_queue.session

    @property
    def connection(self) -> ClientLink | None:
        """The present connection."""
        return self.send_queue.connection

    @property
    def _state(self) -> SessionState:
        return self.send_queue.session.state

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing is to be sent, answered or confirmed."""
        return self.send_queue.is_at_rest and self._state.is_at_rest

    # Starting

    async def request(
        self,
        operation: Operation[ResultT],
        timeout_s: float | None,
        session: ClientSession | None = None,
    ) -> tuple[int, Any]:
        """Make one call and return its code and payload.

        Args:
            timeout_s: in seconds; None for ever if the operation waits, else the client's own timeout. Until
                the client has had a session, None means its own timeout for all operations.
            session: the only session in which the call makes sense; fail if it has ended.

        Raises:
            CallTimeout: the call timed out, and had no effect.
            NoAnswer: the same, because no leader has answered it.
            NotConnected: the same, and the client has never had a session.
            OutcomeUnknown: the call timed out after it was sent, and may still take effect.
            SessionLost: the session ended before the answer came, and the call cannot be made again: see
                invariants 7 and 8.
            ClientClosed, Overloaded, LimitReached: the call was not sent.
        """
        deadline = None if timeout_s is None else self._loop.time() + timeout_s
        ended, is_late = self.sessions_ended, False
        while True:
            call = self._start(operation, timeout_s, session, is_late)
            assert call.future is not None
            try:
                code, payload = await call.future
                if call.state is GRANTED:  # until now, so that a task cancelled meanwhile loses no grant
                    await self._hand_off_grant(call, payload, ended)
            except asyncio.CancelledError:
                self._abandon(call)
                raise
            except SessionLost:
                if session is not None:
                    raise
                await asyncio.sleep(0)  # a session that has just expired ends in the next step of the loop
                if not self.should_retry(operation, ended):
                    raise
                call.registered = Registered.NO  # what a leader has said of it ended with the session
                if deadline is None and not call.wait:
                    deadline = self._loop.time() + call.deadline - self._now()
                grace_s = 0.0
            else:
                if code != _READ_AGAIN:
                    return code, payload
                grace_s = CANCEL_GRACE_S  # the wait ended in time; reading may end as late as a CANCEL
            if deadline is not None:
                left_s = deadline - self._loop.time()
                if left_s <= -grace_s:
                    raise call.timeout_error(self._timeout_reason, had_session=True)
                timeout_s, is_late = max(left_s, min(left_s + grace_s, grace_s)), left_s < grace_s

    async def _hand_off_grant(self, call: Call, payload: Any, ended: int) -> None:
        """Have the caller accept its grant."""
        if ended != self.sessions_ended and self._has_lost_since(ended):
            self._abandon(call)
            raise SessionLost("the session has ended, and with it what this caller held")
        if (accept := current_acceptor()) is not None:
            await self._offer(call, accept, payload)
        self._accept_grant(call)

    def _has_lost_since(self, ended: int) -> bool:
        """Whether the caller, or who started its task, lost something since so many sessions had ended."""
        callers = filter(None, (current_owner(), parent_owner()))
        return any(self._last_loss_by_owner.get(caller, 0) > ended for caller in callers)

    def should_retry(self, operation: Operation[Any], ended: int) -> bool:
        """Whether a call that was lost with its session is made again in the next one.

        A refusal to wait could be because of the old session, which lives a little longer at the replicas.
        """
        if self._closed or operation.is_read:
            return not self._closed
        is_wait = operation.grants and operation.waits and current_acceptor() is None
        return is_wait and not self._has_lost_since(ended)

    def _start(
        self, operation: Operation[Any], timeout_s: float | None, session: ClientSession | None, is_late: bool
    ) -> Call:
        wait, current, loop = operation.waits, self.send_queue.session, self._loop
        if self._closed:
            raise ClientClosed("the client is closed")
        if session is not None and session is not current:
            raise SessionLost("the session of this call has ended")
        if wait and len(current.state.registered) >= REGISTERED_MAX:
            raise LimitReached(
                f"{REGISTERED_MAX} calls of this client are waiting already; use several clients"
            )
        call = Call(operation, wait, loop.create_future(), session)
        self.send_queue.add(call)
        if timeout_s is not None:
            call.timer = loop.call_later(timeout_s, self._expire, call, is_late)
        elif not (wait and self._had_session):
            call.deadline = self._now() + self._timeout_s
            if self._sweep_timer is None:
                self._sweep_timer = loop.call_later(self._timeout_s, self._sweep_deadlines)
        return call

    def _start_internal(self, operation: Operation[Any], target: Call | None) -> Call:
        """Start a call of the client's own, which is repeated until it is answered."""
        call = Call(operation, operation.waits, target=target)
        self.send_queue.add_internal(call)
        return call

    def _make_progress(self) -> None:
        """A call was answered, registered, accepted or abandoned: continue what may have waited for that."""
        send_queue = self.send_queue
        if send_queue.unsent or send_queue.retries:
            send_queue.pump()
        if send_queue.session.state.to_confirm:
            self._confirm_soon()
        if self._closed:
            self._progress.set()

    # Connections and sessions

    def attach(self, connection: ClientLink) -> None:
        """Continue on a new connection: repeat unanswered calls in order, then send waiting ones."""
        self._had_session = True
        self.send_queue.attach(connection)
        self._confirm_soon()

    def detach(self) -> None:
        """The connection has ended: what was answered on it may be lost."""
        self.send_queue.connection, self._detached_at = None, self._loop.time()
        for call in self._state.open_calls():
            if call.sends:
                call.miss_waiting()

    def replace_session(
        self, session: ClientSession, error: RaftcoordError, holders: Iterable[Owner] = ()
    ) -> None:
        """The session is lost: calls that were sent fail with `error`; the next session sends the others.

        Args:
            losers: those who held something.
        """
        lost, self.send_queue.session = self.session, session
        self.sessions_ended += 1
        self._last_loss_by_owner.update(dict.fromkeys(holders, self.sessions_ended))
        bound = [call for call in self.send_queue.unsent if call.session is lost]
        for call in bound:
            del self.send_queue.unsent[call]
        for call in lost.state.open_calls() + bound:
            self._fail(call, error)
        self._progress.set()

    def fail_unsent(self, error: RaftcoordError) -> None:
        """Fail the calls that were never sent. While a session may live, what gives something back stays."""
        for call in list(self.send_queue.unsent):
            if self._closed or not (self.session.id and call.operation.gives_back):
                del self.send_queue.unsent[call]
            self._fail(call, error)

    def _fail(self, call: Call, error: RaftcoordError) -> None:
        call.stop_timer()
        if call.future is not None and not call.future.done():
            call.future.set_exception(type(error)(*error.args))

    # Answers

    def on_response(self, sequence: int, code: int, payload: Any) -> None:
        """Handle the answer to a request; ignore answers that no call expects (any more)."""
        send_queue = self.send_queue
        state = send_queue.session.state
        call = state.find(sequence)
        if call is None or (code and code in _NOT_FINAL and self._handle_interim_response(call, code)):
            return
        if call.target is None:
            self._deliver(call, code, payload)
        else:
            state.end(call, code, payload)
            self._on_target_response(call, call.target, code, payload)
        if state.to_confirm or send_queue.unsent or send_queue.retries or self._closed:
            self._make_progress()

    def _handle_interim_response(self, call: Call, code: int) -> bool:
        """Handle an answer that may not be the last one; return whether another one follows."""
        if code == _LIMIT:
            if not call.operation.gives_back:
                return False
            self._state.assign_next(call)  # else what it gives back would stay held
        if code == _WAITING:
            self._state.register(call)
            if call.operation.hint and call.timer is None:
                call.timer = self._loop.call_later(HINT_AFTER_S, self._log_wait_hint, call)
        else:
            self.send_queue.retry_later(call)
        self._make_progress()
        return True

    def _log_wait_hint(self, call: Call) -> None:
        """Tell, once for each name, that a program may wait for what never comes."""
        name = getattr(call.operation, "name")  # noqa: B009  # all that have a hint have a name
        if name not in self._hinted and len(self._hinted) < HINTS_MAX:
            self._hinted.add(name)
            operation, hint = name_of(type(call.operation)), call.operation.hint
            logger.warning("long_wait operation=%s name=%r hint=%r", operation, unpack_value(name), hint)

    def _on_target_response(self, call: Call, target: Call, code: int, payload: Any) -> None:
        """Handle the answer to a CANCEL or RETURN, which says how its target ended."""
        if isinstance(call.operation, Return):
            self._state.acknowledge(target)
        elif target.state in UNANSWERED:
            target_code, target_payload = int(Code.CANCELLED), None
            if code == _OK and isinstance(payload, list) and len(payload) == 2:
                target_code, target_payload = payload
            self._deliver(target, target_code, target_payload)

    def _deliver(self, call: Call, code: int, payload: Any) -> None:
        """Give the final answer to the caller; if the caller has gone, undo the grant."""
        if call.timer is not None:
            call.stop_timer()
        future = call.future
        awaited = future is not None and not future.done()
        if call.operation.grants and (code == _OK or (code == _TOO_LARGE and call.operation.lends)):
            self.send_queue.session.state.grant(call, code, payload)
            if code != _OK or not awaited:  # items that did not fit into a frame are on loan all the same
                self._undo(call, payload)
        else:
            self.send_queue.session.state.end(call, code, payload)
        if awaited:
            assert future is not None
            future.set_result((code, payload))

    async def _offer(self, call: Call, accept: Accept, payload: Any) -> None:
        """Let the caller accept a grant on its own event loop; undo the grant if that fails."""
        session = self.session

        def is_valid() -> bool:
            return session.is_alive(self._now()) and session.state.is_open(call)

        try:
            await accept(payload, is_valid)
        except BaseException:
            self._abandon(call)
            raise

    def _accept_grant(self, call: Call) -> None:
        """The caller has accepted its grant: confirm it. If that is a thread, it still has to decide."""
        session = self.send_queue.session
        is_expired = not session.is_alive(self._now())
        if is_expired:  # not in the task of the caller: a `guard` would take that for a close by itself
            self._loop.call_soon(self._end_if_expired)
        if is_expired or not session.state.is_open(call):
            raise SessionLost("the session ended before the answer was delivered")
        if (call_receipt := receipt()) is None:
            self._confirm_grant(call)
        else:
            call_receipt.add(lambda: self._abandon(call), lambda: self._confirm_grant(call))
            call_receipt.lends |= call.operation.lends

    def _confirm_grant(self, call: Call) -> None:
        state = self.send_queue.session.state
        if state.is_open(call):
            state.acknowledge(call, took=True)
            self._make_progress()

    # Confirmations

    def _confirm_soon(self) -> None:
        """Confirm loans without another command: at once, and with one CONFIRM at a time.

        The process may end soon after its caller has an item, and nobody must get that item again.
        """
        confirming = self._confirm_call
        is_confirming = confirming is not None and self._state.find(confirming.sequence) is confirming
        if (
            self._confirm_handle is None
            and not is_confirming
            and self._state.needs_confirm()
            and self._state.can_confirm()  # else once older calls do not keep the floor down any more
        ):
            self._confirm_handle = self._loop.call_soon(self._confirm)

    def _confirm(self) -> None:
        """Confirm loans for which there was no other command."""
        self._confirm_handle = None
        if self.connection is not None and self._state.needs_confirm() and self._state.can_confirm():
            self._confirm_call = self._start_internal(Confirm(), None)

    # Deadlines, cancellation, undoing

    def _sweep_deadlines(self) -> None:
        """End the calls whose timeout is the client's own; they are in the order of their deadlines."""
        self._sweep_timer = None
        now = self._now()
        # Only `blocking` and `unsent`: a call without a timeout of its own is never a registered wait.
        for call in (*self._state.blocking.values(), *self.send_queue.unsent):
            if not call.deadline or not call.is_awaited:
                continue
            if call.deadline > now:
                self._sweep_timer = self._loop.call_later(call.deadline - now, self._sweep_deadlines)
                return
            if not (call.wait and self._had_session):  # else it waits for ever by now
                self._expire(call)

    def _expire(self, call: Call, is_late: bool = False) -> None:
        """A call has timed out. Ask first how a wait ended, during a failover the next leader.

        So a call with a short timeout does not fail just because the leader changes.

        Args:
            is_late: the time of its caller was over before: it may not take longer for anything else.
        """
        call.timer = None
        if not call.is_awaited:
            return
        disconnected_s = 0.0 if self.connection is not None else self._loop.time() - self._detached_at
        if not call.wait or call.state is CANCELLED or is_late or disconnected_s >= CANCEL_GRACE_S:
            self._give_up(call)
            return
        if call.sequence:
            self._cancel(call)
        else:
            call.operation, call.wait = without_waiting(call.operation), False
        call.timer = self._loop.call_later(CANCEL_GRACE_S - disconnected_s, self._expire, call)

    def _give_up(self, call: Call) -> None:
        """End a call for its caller; a late grant is undone in the background."""
        assert call.future is not None
        error = call.timeout_error(self._timeout_reason, had_session=self._had_session)
        call.future.set_exception(error)
        self._abandon(call)

    def _abandon(self, call: Call) -> None:
        """The caller of this call was cancelled or timed out."""
        call.stop_timer()
        if call.operation.gives_back:
            return
        if call.state is UNSENT:
            self._drop_unsent(call)
        elif not self._state.is_open(call):
            return  # done, or its session is lost
        elif call.state is GRANTED:
            assert call.future is not None
            self._undo(call, call.future.result()[1])
        elif call.state is SENT and call.is_logged:
            self._cancel(call)
        elif call.state is SENT:
            self._state.acknowledge(call)  # a read: its answer does not matter
            self._make_progress()

    def _drop_unsent(self, call: Call) -> None:
        """Do not send a call whose caller has gone. If others must know, tell them in its place."""
        replacement = call.operation.abandon(0)
        if replacement is None or not self.session.id or call not in self.send_queue.unsent:
            self.send_queue.unsent.pop(call, None)
        else:  # only in this session: later it would meet others than those who know of this caller
            call.operation, call.wait, call.session = replacement, False, self.session

    def _cancel(self, call: Call) -> None:
        self._state.cancel(call)
        self._start_internal(call.operation.abandon(call.sequence) or Cancel(call.sequence), call)

    def _undo(self, call: Call, payload: Any) -> None:
        """Release the grant of a call whose caller was cancelled or timed out."""
        try:
            undo = call.operation.undo(call.sequence, payload)
        except (TypeError, LookupError):  # the replica broke the protocol: the grant has no fence
            logger.warning("grant_malformed call=%r", call)
            self._state.acknowledge(call)  # the end of the session releases it
            return
        if isinstance(undo, Return):  # the call stays open until the answer to that
            call.on(RETURN)
            self._start_internal(undo, call)
        else:
            self._state.acknowledge(call)
            self._start_internal(undo, None)

    # Closing

    async def close(self, timeout_s: float) -> None:
        """Refuse new calls, wait for those under way, confirm, and end the session; bounded in seconds."""
        self._closed = True
        self.fail_unsent(ClientClosed("the client was closed before the call was sent"))
        try:
            async with asyncio.timeout(timeout_s):
                await self._end_session()
        except (TimeoutError, RaftcoordError):
            pass  # if the replicas do not hear of the end, the session ends with its time to live
        finally:
            if self.session.id and self.connection is not None and not self._is_ending:
                # A call under way has held that up. The locks must not stay held because of it.
                self._start_internal(CloseSession(), None)
            self.send_queue.stop()
            for handle in filter(None, (self._sweep_timer, self._confirm_handle)):
                handle.cancel()

    async def _end_session(self) -> None:
        """Confirm accepted items, or they would return to their queues; then end the session."""
        while self.session.id and not self._state.can_end():
            # Older calls may keep the floor below the sequences to confirm.
            if not self._state.blocking and not self._state.has_undecided:
                self._start_internal(Confirm(), None)
            self._progress.clear()
            await self._progress.wait()
        if self.session.id:
            self._is_ending = True
            waits = self._state.drop_registered()
            last = self._start_internal(CloseSession(), None)
            last.future = self._loop.create_future()
            for call in waits:
                self._fail(call, SessionLost("the client was closed"))
            await last.future
