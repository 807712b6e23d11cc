"""The state machine against its reference model.

Invariants, checked after every step:
  1. All results and effects match the model. Effects on one object occur in the model's order.
  2. Revisions and fencing tokens only grow.
  3. All readable state matches the model: values, sizes, holders, waiters and stored results. Each read runs
     after every fourth step, and all reads run at the end.
  4. An item that was put remains until it is confirmed, acknowledged, dead-lettered or dropped, or its queue
     is closed. An ended session leaves nothing behind.
  5. A deadline takes effect in the first batch that reaches it, and the machine reports its next deadline.
  6. The store's size accounting is exact.
  7. All of this also holds if the machine is replaced by one restored from its snapshot.
"""

import itertools
import random
from collections import Counter
from itertools import islice
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test
from msgspec import structs

from raftcoord.machine import Applied, Machine, serving
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.queue.operations import (
    ALL,
    PAGE_ITEMS_MAX,
    Ack,
    Claim,
    Close,
    Configure,
    ConfigureMapped,
    Get,
    ItemsPlaced,
    Nack,
    Place,
    Put,
    PutMapped,
    Resume,
    Summarize,
)
from raftcoord.objects.queue.options import RETRY_DELAY_MS_MAX, OptionMap
from raftcoord.objects.queue.replica import state as queue_state
from raftcoord.objects.store.operations import Commit, UseReserve
from raftcoord.objects.variable.operations import Get as GetVariable
from raftcoord.objects.variable.operations import Reserve, Watch
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.quota import QuotaState, SetFullness
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import ClientNames, ExpireSessions, OpenSession
from raftcoord.protocol.versions import THIS_RELEASE
from simulator.checks.prefix_recount import counted_by_prefix, recounted_by_prefix
from simulator.checks.probe import size_of_store
from simulator.kinds import MODELS
from simulator.kinds.queue import _learn_job_ids
from simulator.kinds.queue_jobs import id_of
from simulator.kinds.queue_model import Queues
from simulator.model.store import Model, OperationResult, Session, Wait, compare, matches_read
from tests.property.machine_actions import (
    FOCUSES,
    Acked,
    Act,
    Fill,
    Focus,
    Open,
    Pass,
    Player,
    Restore,
    Step,
    steps_of,
    steps_of_seed,
)
from tests.support.hypothesis_profiles import examples
from tests.support.machine_harness import by_leader, entry, restored, snapshot
from tests.support.random_operations import Template, questions

pytestmark = pytest.mark.slow

QUEUE_NAMES = [b"a", b"b"]
READ_EVERY = 4  # reads dominate the run time, so only a quarter of them run after each step
# Over a third of the operations are the queue's, and one run applies only about three quarters of them.
QUEUE_SEEDS = range(FOCUSES.index(("queue",)), 8 * len(FOCUSES), len(FOCUSES))


class Comparison:
    """Runs the same steps on a machine and the model."""

    def __init__(self) -> None:
        self.machine = Machine(KINDS)
        self.model = Model(MODELS)
        self.machine.apply(0, [by_leader(RaiseVersion(THIS_RELEASE.max_version, THIS_RELEASE.name))])
        self.player = Player()
        self.player.places_in = self._places_in
        self.player.job_ids_in = self._job_ids_in
        self.last_number = self.floor = self.steps = 0
        self.is_transaction = False
        for nonce in range(2):
            self.step(Open(nonce))

    def step(self, step: Step | Restore | Fill) -> None:
        """Run one step on both, and compare their states."""
        if isinstance(step, Act) and step.operation.operation is Reserve:
            return  # only stored logs have it, and the model leaves it out
        if isinstance(step, Fill):
            applied = self.machine.apply(0, [by_leader(SetFullness(step.fullness))])
            self.model.advance(0, applied)
            self._compare_effects(self.model.effects, applied.completed)
            self.model.fullness = step.fullness
        elif isinstance(step, Restore):
            data = snapshot(self.machine)
            self.machine = restored(data)
            assert snapshot(self.machine) == data
        else:
            self._play(step)
        self.steps += 1
        self._reads_show_what_the_model_holds(questions()[self.steps % READ_EVERY :: READ_EVERY])
        assert self.machine.counts() == self.model.counts()
        assert self.machine.next_deadline_ms() == self.model.next_deadline_ms()
        assert self.machine.store_bytes == size_of_store(self.machine)
        assert counted_by_prefix(self.machine) == recounted_by_prefix(self.machine)

    def _places_in(self, name: bytes) -> list[Place]:
        """List the ids of a queue's items, and tell the model."""
        _, (_, items) = self.machine.query(ItemsPlaced(name, PAGE_ITEMS_MAX))
        places = [Place(*item[-1]) for item in items]
        if places:
            self.model.of(Queues).table[name].learn_places(places)
        return places

    def _job_ids_in(self, name: bytes) -> list[int]:
        """List the job ids of a queue's claimed and waiting items, and tell the model."""
        queues = self.model.of(Queues)
        if name not in queues.table:
            return []
        _learn_job_ids(queues, name, self.machine)
        items = queues.claimed(queues.table[name]) + queues.table[name].listed
        return [id_of(item.job.stamp) for item in items if item.job and item.job.stamp]

    def _play(self, step: Step) -> None:
        sessions = list(self.machine.sessions())
        commands = self.player.commands_of(step)
        applied = self.machine.apply_entry(entry(self.player.now_ms, *commands))
        self.player.learn(applied)
        self.model.advance(self.player.now_ms, applied)
        by_time = self.model.effects
        self._compare_effects(by_time, applied.completed[: len(by_time)])
        self.model.effects = []
        assert len(applied.results) == len(commands)
        self.floor = self.last_number
        for command in commands:
            operation = command.operation
            write = operation.write if isinstance(operation, UseReserve) else operation
            self.is_transaction = isinstance(write, Commit)
            self._compare_command(command, sessions, applied)
        self._compare_effects(self.model.effects, applied.completed[len(by_time) :])

    def _compare_command(self, command: Command[Any], sessions: list[Any], applied: Applied) -> None:
        (code, payload), *_ = applied.results
        operation = command.operation
        if isinstance(operation, OpenSession):
            assert code == Code.OK
            assert list(self.machine.sessions()) == sessions + applied.opened
            self.model.sessions.setdefault(payload, Session(operation.client_name))
        elif isinstance(operation, ExpireSessions):
            ended = [one for one in dict.fromkeys(operation.sessions) if one in self.model.sessions]
            assert applied.ended == ended
            self.model.expire(ended)
        else:
            actual = None if code == Code.LIMIT else (code, payload)
            answer = self.model.apply(command.session, command.sequence, command.acked, operation, actual)
            self._compare(answer, (code, payload))

    # Comparisons.

    def _compare_effects(self, effects: list[tuple[Wait, OperationResult]], completed: list[Any]) -> None:
        expected: dict[tuple[str, bytes], list[tuple[Wait, OperationResult]]] = {}
        place_of = {}
        for wait, answer in effects:
            expected.setdefault(wait.object_key, []).append((wait, answer))
            place_of[wait.session, wait.sequence] = wait.object_key
        for session, sequence, code, payload in completed:
            assert (session, sequence) in place_of, "completed a wait that is still pending in the model"
            wait, answer = expected[place_of[session, sequence]].pop(0)
            assert (wait.session, wait.sequence) == (session, sequence), "served out of order"
            self._compare(answer, (code, payload))
        assert not any(expected.values()), f"not completed: {expected}"

    def _compare(self, expected: Any, actual: Any) -> None:
        assert compare(expected, actual, self._new_number), f"{actual}, not {expected}"

    def _new_number(self, number: Any) -> None:
        assert type(number) is int
        assert number > self.floor
        self.last_number = max(number, self.last_number)
        if not self.is_transaction:  # a transaction serves waiters between its changes
            self.floor = self.last_number

    def _reads_show_what_the_model_holds(self, asked: list[Template]) -> None:
        reads = [self.player.resolved(question) for question in asked]
        # The model learns a revision only from a result, and cannot decide a watch without it.
        gets = [GetVariable(read.name, wait=False) for read in reads if type(read) is Watch]
        for read in [ClientNames([999, *self.player.clients]), *gets, *reads]:
            self._compare(self.model.read(read), self.machine.query(read))

    def finish(self) -> None:
        """End all sessions. Check that they leave nothing behind and that unconfirmed items are requeued."""
        self._reads_show_what_the_model_holds(questions())
        queues = self.model.of(Queues)
        everyone = list(self.model.sessions)
        taken = queues.deliveries  # a loan from a closed queue must turn up in `dropped`
        there = Counter(value for queue in queues.table.values() for value in queue.values)
        there.update(item.value for one in taken for item in one.items)
        queues.dropped.clear()
        self.machine.apply(self.player.now_ms, [by_leader(ExpireSessions(everyone))])
        self.model.expire(everyone)
        counts = self.machine.counts()
        assert counts == self.model.counts()
        assert not any(counts[what] for what in self.model.transient_counts())
        self._play(Open(0))
        (session,) = self.machine.sessions()
        drained: Counter[bytes] = Counter()
        self._play(Pass(RETRY_DELAY_MS_MAX))  # until all items are due
        self.machine.apply(0, [by_leader(SetFullness(QuotaState.HAS_ROOM))])
        sequences = itertools.count(1)
        for name in QUEUE_NAMES:
            unlimited = ConfigureMapped(name, OptionMap(group_limit=0))
            for operation in (Resume(name), unlimited, Get(name, ALL, wait=False)):
                command = Command(session.id, next(sequences), 0, operation)
                ((_, items),) = self.machine.apply(self.player.now_ms, [command]).results
            drained.update(items)
        assert drained + Counter(queues.dropped) == there


def against_model(focus: Focus) -> type[RuleBasedStateMachine]:
    """Return a state machine with which Hypothesis chooses the steps and shrinks failures."""

    class MachineAgainstModel(RuleBasedStateMachine):
        @initialize()
        def begin(self) -> None:
            self.both = Comparison()

        @rule(step=st.one_of(*[steps_of(focus)] * 14, st.just(Restore()), st.builds(Fill)))
        def step(self, step: Step | Restore | Fill) -> None:
            self.both.step(step)

        def teardown(self) -> None:
            self.both.finish()

    return MachineAgainstModel


@pytest.mark.parametrize("focus", FOCUSES, ids="-".join)
def test_state_machine_matches_reference_model(focus: Focus) -> None:
    run_state_machine_as_test(
        against_model(focus),
        settings=settings(
            max_examples=examples(60),
            stateful_step_count=60,
            deadline=None,
            print_blob=True,
            suppress_health_check=[HealthCheck.too_slow],
        ),
    )


@pytest.mark.parametrize("seed", sorted({*range(examples(10) * len(FOCUSES)), *QUEUE_SEEDS}))
def test_state_machine_matches_reference_model_in_long_runs(seed: int) -> None:
    """Hypothesis favors short, simple runs. This finds bugs that need many sessions and a long history."""
    rng = random.Random(seed)
    both = Comparison()
    for step in islice(steps_of_seed(seed), 400):
        if rng.random() < 0.03:
            both.step(Fill(rng.choice([QuotaState.HAS_ROOM, *QuotaState])))
        both.step(Restore() if rng.random() < 0.03 else step)
    both.finish()


@pytest.mark.parametrize("seed", range(examples(10) * len(FOCUSES)))
def test_full_store_never_grows_from_accepted_operations(seed: int) -> None:
    """Once all sessions have ended, the store has not grown by any value, item or message."""
    both = Comparison()
    is_over = (seed + seed // len(FOCUSES)) % 2  # alternates for each focus
    fullness = QuotaState.OVERFULL if is_over else QuotaState.FULL
    machine, log = both.machine, steps_of_seed(seed)
    # An existing queue can still be configured, for example with the name of a dead-letter queue.
    log = (
        step
        for step in log
        if not (isinstance(step, Act) and issubclass(step.operation.operation, Configure))
    )
    if not is_over:  # the reserve is the one way to add data to a full store
        log = (step for step in log if not (isinstance(step, Act) and step.operation.operation is UseReserve))

    def work(count: int) -> int:
        """Run `count` steps, and return the data size in bytes after all sessions have ended."""
        for step in islice(log, count):
            both.step(step)
        everyone = [session.id for session in machine.sessions()]
        machine.apply(both.player.now_ms, [by_leader(ExpireSessions(everyone))])
        both.model.expire(everyone)
        for ended in everyone:
            both.player.clients.remove(ended)
        return sum(_bytes_in(one.fields()[1:]) for kind in machine._kinds for one in kind.table.values())

    data_bytes = work(200)
    both.step(Fill(fullness))
    for _ in range(5):
        left_bytes = work(60)
        assert left_bytes <= data_bytes
        data_bytes = left_bytes


@pytest.mark.parametrize("seed", sorted({*range(examples(4) * len(FOCUSES)), *QUEUE_SEEDS}))
def test_deferred_serving_matches_reference_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(serving, "SERVED_PER_BATCH_MAX", rng.choice([0, 0, 1, 2]))
    both = Comparison()
    for step in islice(steps_of_seed(seed), 400):
        both.step(step)
        if both.model.deferral.is_active and rng.random() < 0.5:
            both.step(Restore())
    while both.model.deferral.is_active:
        both.step(Pass(0))
    monkeypatch.undo()
    both.finish()


def test_loan_from_closed_queue_is_dropped_with_its_session() -> None:
    both = Comparison()
    for operation in (Put(b"a", [b"\x01"]), Get(b"a", 1), Close(b"a")):
        fields = tuple(structs.asdict(operation).items())
        both.step(Act(0, 0, Acked(100, ()), Template(type(operation), fields), 0))  # confirms no result
    both.finish()
    assert both.model.of(Queues).dropped == [b"\x01"]


@pytest.mark.parametrize(("deliveries_max", "jobs"), [(1, 5), (9, 5)])
def test_model_allows_unfinished_time_only_during_a_failure_streak(deliveries_max: int, jobs: int) -> None:
    both, read = Comparison(), Summarize(b"a")

    def send(operation: Any) -> None:
        fields = tuple(structs.asdict(operation).items())
        both.step(Act(0, 0, Acked(1, ()), Template(type(operation), fields), 0))

    for number, outcome in enumerate([Nack] * jobs + [Ack], 1):
        send(PutMapped(b"a", [b"\x01"], OptionMap(deliveries_max=deliveries_max)))
        send(Claim(b"a"))
        send(outcome(b"a", both.last_number))
        code, found = both.machine.query(read)
        is_allowed = matches_read(both.model.read(read), (code, found._replace(unfinished_ms=1)))
        assert is_allowed == (found.unfinished_ms is not None) == (number == jobs)


@pytest.mark.parametrize(("handler", "payload"), [("_pause", True), ("_configure", None), ("_close", True)])
def test_long_runs_notice_a_queue_operation_that_does_nothing(
    handler: str, payload: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_state.Queues, handler, lambda *arguments: (int(Code.OK), payload))
    with pytest.raises(AssertionError):
        [test_state_machine_matches_reference_model_in_long_runs(seed) for seed in QUEUE_SEEDS]


def _bytes_in(value: Any) -> int:
    if isinstance(value, list | tuple):
        return sum(map(_bytes_in, value))
    return len(value) if isinstance(value, bytes) else 0
