"""The clients of a run: real `raftcoord.aio` clients in their own processes, and what they are answered."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Iterator
from typing import Any, Final

from raftcoord import aio
from raftcoord.client.core import Core
from raftcoord.client.follower_reads import READ_TIMEOUT_S, FollowerReads
from raftcoord.client.holdings import Hold
from raftcoord.client.lease_handle import Guard
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.session.call import UNANSWERED, Call, State
from raftcoord.client.session.dispatcher import Dispatcher
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.runtime import Runtime
from raftcoord.sync.client import clients_in_use
from raftcoord.testing.simulation.caller import Caller
from raftcoord.testing.simulation.checks.oracle import Oracle
from raftcoord.testing.simulation.client_objects import BelievedGrant, ClientObjects
from raftcoord.testing.simulation.faults.tokens import token_of
from raftcoord.testing.simulation.kinds import CALLS
from raftcoord.testing.simulation.records import Outcome, Record
from raftcoord.testing.simulation.scenarios.scenario import ClientPlan
from raftcoord.testing.world.disk import HostDisk, ProcessDisk
from raftcoord.testing.world.hosts import SimRng
from raftcoord.testing.world.network import HostNetwork, SimNetwork
from raftcoord.testing.world.process import Process, SimClock
from raftcoord.testing.world.programs import Program, calling_task
from raftcoord.testing.world.scheduler import Event, Scheduler, seeded_rng
from raftcoord.testing.world.violation import Violation

RESTART_S: Final = 0.2
CANCEL_AFTER_HEAL_S: Final = 5.0  # more than it takes to see that a call should have been answered (`testing/simulation/checks/liveness.py`)
REST_POLL_S: Final = 0.02
REST_POLLS_MAX: Final = 100
REST_POLLS_HEALED_MAX: Final = 500  # without faults
_WAITS: Final = frozenset(name for name, call in CALLS.items() if call.waits)
_WORK: Final = {name: call.work for name, call in CALLS.items()}


class ClientHost:
    """One client's host: a process that makes the calls of its plan, started again when it was killed."""

    def __init__(
        self,
        name: str,
        plan: ClientPlan,
        *,
        number: int,
        seed: int,
        addresses: str,
        healed_s: float,
        scheduler: Scheduler,
        network: SimNetwork,
        oracle: Oracle,
        secret: str | None,
        on_return: Callable[[Record], None],
        on_call_timeout: Callable[[ClientHost, str], None],
    ) -> None:
        self.name, self.plan = name, plan
        self.positions = [0] * len(plan.threads)
        self.records: list[Record] = []
        self.notes: dict[Hashable, Any] = {}  # as on its disk: they outlive its processes
        self.on_return, self._on_call_timeout = on_return, on_call_timeout
        self.cancel_on_response: set[asyncio.Future[Any]] = (
            set()
        )  # cancelled in the moment in which they are answered
        self.orphaned_sessions: dict[int, float] = {}  # sessions whose process was killed, and when
        self.is_done = False
        self.is_winding_down = False  # the faults are over: come to an end
        self.process: Process | None = None
        self.incarnation = 0
        self.clock = SimClock(scheduler, start_s=5000.0 + number, rate=plan.rate)
        self._number, self._seed, self._addresses = number, seed, addresses
        self._healed_s = healed_s
        self._scheduler, self._network, self._oracle = scheduler, network, oracle
        self._rng = seeded_rng(seed, name)
        self._secret = secret
        self._disk = HostDisk(seeded_rng(seed, name, "disk"), sync_s=0)
        self._rejected_as_busy: dict[Call, None] = {}  # by a busy replica, and not repeated yet
        self._client: aio.Client | None = None
        self._objects: ClientObjects | None = None
        self._start_event: Event | None = None

    def __repr__(self) -> str:
        return f"<ClientHost {self.name}#{self.incarnation} positions={self.positions} done={self.is_done}>"

    @property
    def now(self) -> float:
        return self._scheduler.now if self.process is None else self.process.now

    @property
    def session_id(self) -> int | None:
        return None if self._client is None else self._client.session_id

    def new_record(self, thread: int, kind: str, name: str, argument: Any) -> Record:
        """Begin the record of a call."""
        record = Record(self.name, self.incarnation, thread, kind, name, argument, self.now)
        self.records.append(record)
        return record

    def cancel_after_heal(self, task: asyncio.Future[Any]) -> None:
        """Cancel this task only long after all faults: by then the log has no answer for it."""
        assert self.process is not None
        delay_s = max(self._healed_s - self.now, 0) + CANCEL_AFTER_HEAL_S
        event = self._scheduler.after(delay_s, _cancel, self.process, task)
        task.add_done_callback(lambda _: event.cancel())

    def fail(self, violation: Violation) -> None:
        """End the run."""
        self._scheduler.fail(violation)

    def start(self) -> None:
        """Start a process that makes the calls that are left."""
        self._start_event = None
        if self.process is not None or self.is_done:
            return
        self.incarnation += 1
        self.process = process = Process(
            self._scheduler, name=self.name, number=self._number, clock=self.clock, rng=self._rng
        )
        process.on_death.append(self._died)
        process.spawn(self._main(process))

    async def _main(self, process: Process) -> None:
        runtime = Runtime(
            clock=self.clock,
            rng=SimRng(seeded_rng(self._seed, self.name, self.incarnation)),
            network=HostNetwork(self._network, process, self.name),
            disk=ProcessDisk(self._disk, process),
        )
        self._client = client = aio.Client(
            self._addresses,
            name=self.name,
            session_ttl=self.plan.ttl_ms / 1000,
            timeout=self.plan.timeout_ms / 1000,
            token=token_of(self.name).text if self.plan.has_token else None,
            read_from_followers=self.plan.reads_from_followers,
            set_as_default=False,
            runtime=runtime,
        )
        if self._secret is not None and not self.plan.has_token:  # else it proves that
            client._token = TokenSource.of_secret(self._secret)
        core = await client._open()
        self._rejected_as_busy = {}
        watch_dispatcher(core.dispatcher, self._oracle, self._scheduler.check, self._rejected_as_busy)
        _watch_followers(core.follower_reads, self._oracle, self._scheduler.check)
        _watch_callers(core.dispatcher, self.cancel_on_response, self._report_timeout)
        program = Program(process, client, runtime, self.cancel_on_response)
        self._objects = objects = ClientObjects(client, self._number, program, self.plan.is_synchronous)
        callers = [
            Caller(self, objects, thread, _WORK, _WAITS).run() for thread in range(len(self.plan.threads))
        ]
        await asyncio.gather(*callers)
        self._objects = None  # what is given up by closing is not believed in
        await self._wait_until_at_rest(core, objects.holds())
        await client.close()
        for other in clients_in_use():
            if other._core is not None:
                await self._wait_until_at_rest(other._core, set())
            await other.close()
        if leftovers := process.pending_work():
            self.fail(Violation("at rest", f"{self.name} has closed its client, and has left {leftovers}"))
        self.is_done = True
        process.kill()

    async def _wait_until_at_rest(self, core: Core, abandoned: set[Hold]) -> None:
        """Wait until every part of the client is at rest; then its session must hold nothing.

        While there are faults, a client that is not at rest after a while closes as it is.
        """
        must_rest, session = self.is_winding_down, core.session
        for _ in range(REST_POLLS_HEALED_MAX if must_rest else REST_POLLS_MAX):
            await asyncio.sleep(REST_POLL_S)
            leftovers = [part for part in core.at_work() if part not in abandoned]
            if not leftovers:
                if core.session is session and core.is_alive(session):
                    if self.plan.has_token:
                        self._scheduler.check(self._oracle.tokens.check_owner, session.id, self.name)
                    self._scheduler.check(self._oracle.check_holds_nothing, session.id)
                return
        if must_rest:
            self.fail(Violation("at rest", f"{self.name} has no calls and is not: {leftovers}"))

    def _report_timeout(self, call: Call) -> None:
        if call.deadline:  # the client's own bound: what a caller allows may be too short for what it asks
            self._scheduler.check(self._on_call_timeout, self, repr(call))

    @property
    def live_session(self) -> int | None:
        """The session in which this client believes at this moment."""
        core = self._core
        return None if core is None or not core.is_alive(core.session) else core.session.id

    def kill(self) -> None:
        """End the process without a word; it is started again, in a session of its own."""
        if self.process is not None:
            self.process.kill()

    def cancel_tasks(self) -> None:
        """Cancel the tasks of the client, as a program may that cancels all of its loop, and goes on."""
        if self.process is not None:
            for task in list(self.process.tasks):
                code: Any = task.get_coro()
                if "/raftcoord/client/" in code.cr_code.co_filename:
                    task.cancel()

    def _died(self) -> None:
        if self.session_id is not None and not self.is_done:
            self.orphaned_sessions[self.session_id] = self._scheduler.now
        self.process = self._client = self._objects = None
        self.cancel_on_response.clear()
        self._network.process_died(self.name)
        for record in self.records:
            if record.outcome is Outcome.OPEN:
                record.outcome = Outcome.UNKNOWN
        if not self.is_done:
            self._start_event = self._scheduler.after(RESTART_S, self.start)

    @property
    def _core(self) -> Core | None:
        """The inside of the client that runs, once it has one."""
        return None if self._client is None else self._client._core

    def believed_grants(self) -> Iterator[BelievedGrant]:
        """Yield every grant that this client, at this moment, takes for its own."""
        return iter(()) if self._objects is None else self._objects.believed_grants()

    def unreported_losses(self) -> Iterator[tuple[object, str]]:
        """Yield what this client has lost and does not know; with a key that tells it apart."""
        core = self._core
        if core is not None and core.session.id and not core.is_alive(core.session):
            yield id(core.session), f"has not given up {core.session!r}"
        if self._objects is not None:
            yield from self._objects.unreported_losses()

    def stale_loss_callbacks(self) -> Iterator[Hold]:
        """Yield what this client would report as lost, and has lost with an earlier session."""
        core = self._core
        if core is not None:
            for key in core._on_lost:
                hold = key._hold if isinstance(key, Guard) else key
                if isinstance(hold, Hold) and hold.session is not core.session:
                    yield hold

    def awaited_connection(self) -> tuple[object, str, float] | None:
        """Return the connection that owes an answer, its address, and how long a replica may be silent."""
        core = self._core
        if core is None or core.dispatcher.connection is None or core._heartbeat is None:
            return None
        connection, heartbeat = core.dispatcher.connection, core._heartbeat
        if not heartbeat._sent_at and not core.session.state.has_unanswered:
            return None
        return connection, connection.address, 1.5 * heartbeat._timeout_s / self.plan.rate

    def leaked_results(self) -> Iterator[tuple[object, str]]:
        """Yield the answers that replicas keep and this client will not confirm, with a key for each."""
        core = self._core
        model_session = None if core is None else self._oracle.model.sessions.get(core.session.id)
        if core is None or model_session is None or not model_session.completed_waits:
            return
        state = core.session.state
        known = {*state.to_confirm, *state.blocking, *state.registered}
        known.update(sequence for call in state.blocking.values() for sequence in call.piggybacked)
        known.update(sequence for call in state.registered.values() for sequence in call.piggybacked)
        for sequence in model_session.completed_waits:
            if sequence <= model_session.floor and sequence not in known:
                yield ("kept", core.session.id, sequence), f"will never confirm answer {sequence}"

    def first_unconfirmed_sequence(self) -> int | None:
        """Return the first answer that this client should confirm now, if it does nothing about that."""
        core = self._core
        if core is None or core.dispatcher.connection is None or core.dispatcher._confirm_handle is not None:
            return None
        state, confirming = core.session.state, core.dispatcher._confirm_call
        if confirming is not None and state.is_open(confirming):
            return None
        return min(state.to_confirm) if state.needs_confirm() and state.can_confirm() else None

    def overdue_calls(self) -> Iterator[Call]:
        """Yield the calls that have outlived the client's own timeout."""
        core, now = self._core, self.clock.now()
        if core is not None:
            send_queue = core.dispatcher.send_queue
            for call in (*send_queue.session.state.blocking.values(), *send_queue.unsent):
                if 0 < call.deadline < now and call.is_awaited and not call.wait:
                    yield call

    def calls_to_retry(self) -> Iterator[Call]:
        """Yield the calls for which the present replica was too busy, and which are still to be repeated."""
        core = self._core
        connection = None if core is None else core.dispatcher.connection
        if core is not None and connection is not None and connection.writable:
            for call in self._rejected_as_busy:
                if core.session.state.is_open(call) and call.state is State.SENT:
                    yield call

    def stalled_follower_reads(self) -> Iterator[object]:
        """Yield the reads at a follower that the leader should have answered by now."""
        core = self._core
        if core is not None:
            for future, sent_at in core.follower_reads._pending_linearizable.values():
                if self.clock.now() - sent_at > READ_TIMEOUT_S:
                    yield future

    def pending_calls(self) -> Iterator[tuple[tuple[int, int], Call]]:
        """Yield the calls that wait for an answer on the present connection, by session and sequence."""
        core = self._core
        if core is not None and core.dispatcher.connection is not None:
            for call in core.session.state.open_calls():
                if call.state in UNANSWERED:
                    yield (core.session.id, call.sequence), call


def _cancel(process: Process, task: asyncio.Future[Any]) -> None:
    process.loop.call_soon(task.cancel)


def watch_dispatcher(
    dispatcher: Dispatcher, oracle: Oracle, check: Callable[..., None], rejected_as_busy: dict[Call, None]
) -> None:
    """Hold every answer that a client takes in against the log; `check` is `Scheduler.check`.

    `refused` gets the calls for which a replica was too busy, until they are repeated or have ended.
    """
    sent: dict[tuple[int, int], tuple[Operation[Any], int]] = {}
    send, on_response = dispatcher.send_queue._send, dispatcher.on_response

    def watched_send(call: Call, connection: ClientLink) -> None:
        send(call, connection)
        rejected_as_busy.pop(call, None)
        key = (dispatcher.session.id, call.sequence)
        if key not in sent:
            sent[key] = call.operation, oracle.acknowledged_index

    def watched_response(sequence: int, code: int, payload: Any) -> None:
        key = (dispatcher.session.id, sequence)
        call = dispatcher.session.state.find(sequence)
        # A CANCEL that the answer of its target overtook may be taken for a duplicate: it is of no interest.
        is_overtaken = call is not None and call.target is not None and call.target.state not in UNANSWERED
        if call is not None and key in sent and not (is_overtaken and code == Code.STALE):
            operation, sent_index = sent[key]
            check(oracle.check_response, key, operation, code, payload, sent_index)
        on_response(sequence, code, payload)
        if call is not None and code == Code.BUSY and dispatcher.connection is not None:
            rejected_as_busy[call] = None

    setattr(dispatcher.send_queue, "_send", watched_send)  # noqa: B010
    setattr(dispatcher, "on_response", watched_response)  # noqa: B010


def _watch_followers(reads: FollowerReads, oracle: Oracle, check: Callable[..., None]) -> None:
    """Hold every linearizable read that a follower has answered against the log."""
    read = reads.read_linearizable

    async def watched_read(session: int, operation: Operation[Any]) -> tuple[int, Any] | None:
        sent_index = oracle.acknowledged_index
        response = await read(session, operation)
        if response is not None:
            check(oracle.check_response, (session, 0), operation, *response, sent_index)
        return response

    setattr(reads, "read_linearizable", watched_read)  # noqa: B010


def _watch_callers(
    dispatcher: Dispatcher,
    cancel_on_response: set[asyncio.Future[Any]],
    on_call_timeout: Callable[[Call], None],
) -> None:
    """Cancel those callers that are to be cancelled between their answer and their next step."""
    callers: dict[Call, asyncio.Future[Any] | None] = {}
    start, deliver, give_up = dispatcher._start, dispatcher._deliver, dispatcher._give_up

    def watched_start(*arguments: Any) -> Call:
        call = start(*arguments)
        task = calling_task()
        if task in cancel_on_response:
            callers[call] = task
        return call

    def watched_deliver(call: Call, code: int, payload: Any) -> None:
        deliver(call, code, payload)
        task = callers.pop(call, None)
        if task is not None:
            task.cancel()

    def watched_give_up(call: Call) -> None:
        on_call_timeout(call)
        give_up(call)

    setattr(dispatcher, "_start", watched_start)  # noqa: B010
    setattr(dispatcher, "_deliver", watched_deliver)  # noqa: B010
    setattr(dispatcher, "_give_up", watched_give_up)  # noqa: B010
