"""Simulated client hosts: real `raftcoord.aio` clients whose responses are checked against the oracle."""

import asyncio
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any, Final

from raftcoord import aio
from raftcoord.client.core import Core
from raftcoord.client.grants.hold import Hold
from raftcoord.client.lease_handle import Guard
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.reads.follower_reads import READ_TIMEOUT_S, FollowerReads
from raftcoord.client.session.call import UNANSWERED, Call, State
from raftcoord.client.session.dispatcher import Dispatcher
from raftcoord.client.token_source import TokenSource
from raftcoord.objects.queue.handles.validity import Run
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.runtime import Runtime
from raftcoord.sync.client import clients_in_use
from raftcoord.testing.world.disk import HostDisk, ProcessDisk
from raftcoord.testing.world.hosts import SimRng
from raftcoord.testing.world.network import HostNetwork, SimNetwork
from raftcoord.testing.world.process import Process, SimClock
from raftcoord.testing.world.scheduler import Event, Scheduler, seeded_rng
from raftcoord.testing.world.violation import Violation
from simulator.caller import Caller
from simulator.checks.negative_results import NegativeResults
from simulator.checks.oracle import Oracle
from simulator.client_objects import BelievedGrant, ClientObjects
from simulator.faults.tokens import token_of
from simulator.kinds import CALLS
from simulator.programs import Program, calling_task
from simulator.records import Outcome, Record
from simulator.scenarios.scenario import ClientPlan

RESTART_S: Final = 0.2
CANCEL_AFTER_HEAL_S: Final = 5.0  # longer than `checks/liveness.py` needs to detect an overdue response
REST_POLL_S: Final = 0.02
REST_POLLS_MAX: Final = 100
REST_POLLS_HEALED_MAX: Final = 500  # once all faults have healed
_WAITS: Final = frozenset(name for name, call in CALLS.items() if call.waits)
_WORK: Final = {name: call.work for name, call in CALLS.items()}


class ClientHost:
    """A host whose process executes a `ClientPlan`, and is restarted whenever it is killed."""

    negative_results: NegativeResults  # of the current process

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
        self.notes: dict[Hashable, Any] = {}  # survives process restarts, like a file on disk
        self.on_return, self._on_call_timeout = on_return, on_call_timeout
        # Tasks to cancel as soon as their response arrives.
        self.cancel_on_response: set[asyncio.Future[Any]] = set()
        self.orphaned_sessions: dict[int, float] = {}  # session id -> when its process was killed
        self.is_done = False
        self.is_winding_down = False  # all faults have healed, so finish soon
        self.process: Process | None = None
        self.incarnation = 0
        self.clock = SimClock(scheduler, start_s=5000.0 + number, rate=plan.rate)
        self._number = number
        self._seed = seed
        self._addresses = addresses
        self._healed_s = healed_s
        self._scheduler = scheduler
        self._network = network
        self._oracle = oracle
        self._rng = seeded_rng(seed, name)
        self._secret = secret
        self._disk = HostDisk(seeded_rng(seed, name, "disk"), sync_s=0)
        self._rejected_as_busy: dict[Call, None] = {}  # calls that got BUSY and await their retry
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

    @property
    def is_calling(self) -> bool:
        """Whether the process runs, and has not begun to close its client."""
        return self._objects is not None

    def new_record(self, thread: int, kind: str, name: str, argument: Any) -> Record:
        """Start and return the record of a call."""
        record = Record(self.name, self.incarnation, thread, kind, name, argument, self.now)
        self.records.append(record)
        return record

    def cancel_after_heal(self, task: asyncio.Future[Any]) -> None:
        """Cancel `task` long after healing. If it is still waiting then, the log has no result for it."""
        assert self.process is not None
        delay_s = max(self._healed_s - self.now, 0) + CANCEL_AFTER_HEAL_S
        event = self._scheduler.after(delay_s, _cancel, self.process, task)
        task.add_done_callback(lambda _: event.cancel())

    def fail(self, violation: Violation) -> None:
        """Fail the run."""
        self._scheduler.fail(violation)

    def start(self) -> None:
        """Start a process for the remaining calls, unless a process is running or the plan is complete."""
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
            reports_stalls=False,
        )
        self._client = client = aio.Client(
            self._addresses,
            name=self.name,
            namespace=False,
            session_ttl=self.plan.ttl_ms / 1000,
            timeout=self.plan.timeout_ms / 1000,
            token=token_of(self.name).text if self.plan.has_token else None,
            read_from_followers=self.plan.reads_from_followers,
            set_as_default=False,
            runtime=runtime,
        )
        # a client with a token authenticates with it
        if self._secret is not None and not self.plan.has_token:
            client._token = TokenSource.of_secret(self._secret)
        await client._open()
        core = client._cores.own
        assert core is not None
        self._rejected_as_busy = {}
        watch_dispatcher(core.dispatcher, self._oracle, self._scheduler.check, self._rejected_as_busy)
        _watch_followers(core.follower_reads, self._oracle, self._scheduler.check)
        _watch_callers(core.dispatcher, self.cancel_on_response, self._report_timeout)
        self.negative_results = NegativeResults(core.dispatcher, self._oracle.waited)
        program = Program(process, client, runtime, self.cancel_on_response)
        self._objects = objects = ClientObjects(client, self._number, program, self.plan.is_synchronous)
        callers = [
            Caller(self, objects, thread, _WORK, _WAITS).run() for thread in range(len(self.plan.threads))
        ]
        await asyncio.gather(*callers)
        self._objects = None  # closing releases all grants, so stop reporting them as held
        await self._wait_until_at_rest(core, objects.holds())
        await client.close()
        for other in clients_in_use():
            if other._cores.own is not None:
                await self._wait_until_at_rest(other._cores.own, set())
            await other.close()
        if leftovers := process.pending_work():
            self.fail(Violation("at rest", f"{self.name} closed its client but leaked {leftovers}"))
        self.is_done = True
        process.kill()

    async def _wait_until_at_rest(self, core: Core, abandoned: set[Hold]) -> None:
        """Wait until the client is quiescent, then check that its session holds nothing.

        While faults are active, a client that stays busy is not a violation, and the check is skipped.
        """
        must_rest, session = self.is_winding_down, core.session
        for _ in range(REST_POLLS_HEALED_MAX if must_rest else REST_POLLS_MAX):
            await asyncio.sleep(REST_POLL_S)
            leftovers = [part for part in _with_holds(core.at_work()) if part not in abandoned]
            if not leftovers:
                if core.session is session and core.is_alive(session):
                    if self.plan.has_token:
                        self._scheduler.check(self._oracle.tokens.check_owner, session.id, self.name)
                    self._scheduler.check(self._oracle.check_holds_nothing, session.id)
                return
        if must_rest:
            self.fail(Violation("at rest", f"{self.name} has no calls but is still busy: {leftovers}"))

    def _report_timeout(self, call: Call) -> None:
        if call.deadline:  # the client's own deadline; a caller's timeout may simply be too short
            self._scheduler.check(self._on_call_timeout, self, repr(call))

    @property
    def live_session(self) -> int | None:
        """The id of the session that the client currently considers alive, or None."""
        core = self._core
        return None if core is None or not core.is_alive(core.session) else core.session.id

    def kill(self) -> None:
        """Kill the process without closing its client. It restarts with a new session."""
        if self.process is not None:
            self.process.kill()

    def cancel_tasks(self) -> None:
        """Cancel the client's internal tasks, like an application that cancels all tasks and continues."""
        if self.process is not None:
            for task in list(self.process.tasks):
                code: Any = task.get_coro()
                if not task.done() and "/raftcoord/client/" in code.cr_code.co_filename:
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
        """The core of the running client, or None if it has none yet."""
        return None if self._client is None else self._client._cores.own

    def believed_grants(self) -> Iterator[BelievedGrant]:
        """Yield every grant that the client currently believes it holds."""
        return iter(()) if self._objects is None else self._objects.believed_grants()

    def unreported_losses(self) -> Iterator[tuple[object, str]]:
        """Yield (unique key, description) for each lost session or grant that is not yet reported."""
        core = self._core
        if core is not None and core.session.id and not core.is_alive(core.session):
            yield id(core.session), f"has not abandoned expired {core.session!r}"
        if self._objects is not None:
            yield from self._objects.unreported_losses()

    def stale_loss_callbacks(self) -> Iterator[Hold]:
        """Yield holds from earlier sessions whose loss callback is still registered, and would fire twice."""
        core = self._core
        if core is not None:
            for key in _with_holds(core._on_lost):
                hold = key._hold if isinstance(key, Guard) else key
                if isinstance(hold, Hold) and hold.session is not core.session:
                    yield hold

    def awaited_connection(self) -> tuple[object, str, float] | None:
        """Return (connection, address, tolerated silence in seconds), or None if no response is awaited."""
        core = self._core
        if core is None or core.dispatcher.connection is None or core._heartbeat is None:
            return None
        connection, heartbeat = core.dispatcher.connection, core._heartbeat
        if not heartbeat._sent_at and not core.session.state.has_unanswered:
            return None
        return connection, connection.address, 1.5 * heartbeat._timeout_s / self.plan.rate

    def leaked_results(self) -> Iterator[tuple[object, str]]:
        """Yield (unique key, description) for each stored result that the client will never confirm."""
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
                yield ("kept", core.session.id, sequence), f"will never confirm result {sequence}"

    def first_unconfirmed_sequence(self) -> int | None:
        """Return the first sequence that needs a confirmation, or None if none does or one is pending."""
        core = self._core
        if core is None or core.dispatcher.connection is None or core.dispatcher._confirm_handle is not None:
            return None
        state, confirming = core.session.state, core.dispatcher._confirm_call
        if confirming is not None and state.is_open(confirming):
            return None
        return min(state.to_confirm) if state.needs_confirm() and state.can_confirm() else None

    def overdue_calls(self) -> Iterator[Call]:
        """Yield the calls that are still open after the client's own deadline."""
        core, now = self._core, self.clock.now()
        if core is not None:
            send_queue = core.dispatcher.send_queue
            for call in (*send_queue.session.state.blocking.values(), *send_queue.unsent):
                if 0 < call.deadline < now and call.is_awaited and not call.wait:
                    yield call

    def calls_to_retry(self) -> Iterator[Call]:
        """Yield the calls that the connected replica rejected as busy and that still need a retry."""
        core = self._core
        connection = None if core is None else core.dispatcher.connection
        if core is not None and connection is not None and connection.writable:
            for call in self._rejected_as_busy:
                if core.session.state.is_open(call) and call.state is State.SENT:
                    yield call

    def stalled_follower_reads(self) -> Iterator[object]:
        """Yield the follower reads that should have fallen back to the leader by now."""
        core = self._core
        if core is not None:
            for future, sent_at in core.follower_reads._pending_linearizable.values():
                if self.clock.now() - sent_at > READ_TIMEOUT_S:
                    yield future

    def pending_calls(self) -> Iterator[tuple[tuple[int, int], Call]]:
        """Yield ((session, sequence), call) for each call that awaits a response on the connection."""
        core = self._core
        if core is not None and core.dispatcher.connection is not None:
            for call in core.session.state.open_calls():
                if call.state in UNANSWERED:
                    yield (core.session.id, call.sequence), call


def _with_holds(parts: Iterable[object]) -> Iterator[object]:
    """Replace each run by the holds of its claims. A run without claims stays, because it has leaked."""
    for part in parts:
        yield from part.holds if isinstance(part, Run) and part.members else [part]


def _cancel(process: Process, task: asyncio.Future[Any]) -> None:
    process.loop.call_soon(task.cancel)


def watch_dispatcher(
    dispatcher: Dispatcher, oracle: Oracle, check: Callable[..., None], rejected_as_busy: dict[Call, None]
) -> None:
    """Patch a dispatcher so that the oracle checks every response that it receives.

    Args:
        check: `Scheduler.check`.
        rejected_as_busy: collects the calls that got BUSY. A call is removed when it is sent again.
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
        # A CANCEL that was overtaken by its target's response may be rejected as stale. That is harmless.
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
    """Patch `reads` so that the oracle checks every linearizable follower read."""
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
    """Patch a dispatcher to report timeouts, and to cancel marked callers when their response arrives."""
    callers: dict[Call, asyncio.Future[Any] | None] = {}
    start = dispatcher._start
    deliver = dispatcher._deliver
    give_up = dispatcher._give_up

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
