"""What the oracle and the state checks must reject, for the checks that no broken variant triggers."""

from collections.abc import Callable
from typing import Any

import pytest

from raftcoord.machine import Applied, Machine
from raftcoord.objects.barrier import operations as barrier
from raftcoord.objects.event import operations as event
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import Cancel
from raftcoord.testing.world.violation import Violation
from simulator.checks.oracle import Oracle
from simulator.checks.state_machine import DIGEST_EVERY, StateChecks
from tests.simulation.fake_raft_cluster import rejects
from tests.simulation.log_builder import OK, ONE, TWO, WAITING, Falsify, Log, Q, V, entry, opening, raising


def _result(code: int, payload: Any) -> Falsify:
    def falsify(applied: Applied) -> None:
        applied.results[-1] = (code, payload)

    return falsify


def _rejected(log: Log, invariant: str, session: int, operation: Operation[Any], *, falsify: Falsify) -> None:
    with pytest.raises(Violation) as caught:
        log.do(session, operation, falsify=falsify)
    assert caught.value.invariant == invariant, caught.value


class TestResults:
    """Every result matches the model."""

    def test_oracle_rejects_batch_with_missing_result(self) -> None:
        log = Log()
        commands = [log.command(0, variable.Set(V, ONE)), log.command(1, variable.Set(V, TWO))]
        with pytest.raises(Violation, match="machine: 1 results for 2 commands"):
            log.add(*commands, falsify=lambda applied: applied.results.pop())


@pytest.mark.parametrize(
    ("constant", "operations"),
    [
        ("OBJECTS_PER_KIND_MAX", [variable.Set(V, ONE), variable.Set(b"other", ONE)]),
        ("WAITERS_PER_OBJECT_MAX", [variable.Get(V), variable.Get(V)]),
        ("HOLDS_PER_SESSION_MAX", [lock.Acquire([b"l"]), lock.Acquire([b"other"])]),
    ],
)
def test_oracle_rejects_state_exceeding_limits(
    constant: str, operations: list[Operation[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"simulator.model.limits.{constant}", 1)
    log = Log(1)
    log.do(0, operations[0])
    rejects("bounds", log.do, 0, operations[1])


class TestSessions:
    """A session is opened once and ends once."""

    def test_oracle_requires_same_session_for_retried_open(self) -> None:
        log = Log()
        assert log.add(opening(0)).results == [(OK, log.sessions[0])]
        with pytest.raises(Violation, match="opened again"):
            log.add(opening(0), falsify=_result(OK, 77))
        with pytest.raises(Violation, match="opened again"):
            Log().add(opening(5), falsify=_result(Code.LIMIT, "no"))


def _effect(**changes: Any) -> Falsify:
    def falsify(applied: Applied) -> None:
        applied.completed[0] = applied.completed[0]._replace(**changes)

    return falsify


class TestEffects:
    """Waiters are served in order, with the correct result, and only when they should be."""

    def _waiting(self) -> Log:
        log = Log(3)
        for session in (0, 1, 2):
            assert log.do(session, queue.Get(Q, 1)) == WAITING
        return log

    @pytest.mark.parametrize(
        ("falsify", "invariant"),
        [
            (lambda applied: applied.completed.clear(), "machine"),
            (lambda applied: applied.completed.pop(), "machine"),
            (lambda applied: applied.completed.append(applied.completed[-1]), "machine"),
            (lambda applied: applied.completed.reverse(), "first in, first out"),
            (_effect(payload=[TWO]), "machine"),
            (_effect(code=int(Code.CLOSED)), "machine"),
            (_effect(sequence=99), "machine"),
        ],
        ids=["none", "too few", "too many", "order", "payload", "code", "another wait"],
    )
    def test_oracle_rejects_wrong_waiter_completions(self, falsify: Falsify, invariant: str) -> None:
        put = queue.Put(Q, [ONE, TWO])
        _rejected(self._waiting(), invariant, 0, put, falsify=falsify)


class TestFences:
    """Revisions, fencing tokens and session ids only increase."""

    def test_oracle_rejects_non_increasing_session_id(self) -> None:
        log = Log()
        with pytest.raises(Violation, match="fences grow"):
            log.add(opening(7), falsify=_result(OK, log.sessions[1]))


def _rejects(log: Log, invariant: str, operation: Operation[Any], code: int, payload: Any, sent: int) -> None:
    with pytest.raises(Violation) as caught:
        log.oracle.check_response(log.key, operation, code, payload, sent)
    assert caught.value.invariant == invariant, caught.value


def _accepts(log: Log, operation: Operation[Any], code: int, payload: Any, sent: int, *, shows: int) -> None:
    log.oracle.check_response(log.key, operation, code, payload, sent)
    assert log.oracle.acknowledged_index == shows


class TestWrites:
    """A response matches the result in the log."""

    def test_oracle_rejects_acknowledged_write_missing_from_log(self) -> None:
        log = Log()
        log.sequence += 1
        _rejects(log, "acknowledged, so committed", variable.Set(V, ONE), OK, 7, 0)

    def test_oracle_rejects_response_differing_from_logged_result(self) -> None:
        log = Log()
        _, revision = log.do(0, variable.Set(V, ONE))
        _rejects(log, "once", variable.Set(V, ONE), OK, revision + 1, 0)
        _rejects(log, "once", variable.Set(V, ONE), Code.CONFLICT, None, 0)

    @pytest.mark.parametrize(
        ("wait", "cancel"),
        [
            (lock.Acquire([b"l"], wait=True), Cancel),
            (barrier.Arrive(b"b", parties=3, wait=True), lambda target: barrier.Leave(b"b", target)),
        ],
        ids=["lock", "barrier"],
    )
    def test_oracle_knows_the_result_of_a_cancelled_wait(self, wait, cancel) -> None:
        """A large retry gets that result without another log entry."""
        log = Log()
        log.do(1, wait)
        assert log.do(0, wait) == WAITING
        key = log.key
        log.do(0, cancel(key[1]))
        log.oracle.check_response(key, wait, Code.CANCELLED, None, 0)
        assert log.oracle.acknowledged_index == log.index
        with pytest.raises(Violation, match="but the log has"):
            log.oracle.check_response(key, variable.Set(V, ONE), OK, 7, 0)

    @pytest.mark.parametrize("is_cancelled", [True, False])
    def test_refusal_stays_true_after_a_cancel_but_not_after_a_successful_retry(
        self, is_cancelled, monkeypatch
    ) -> None:
        for module in ("raftcoord.machine.session", "simulator.model.limits"):
            monkeypatch.setattr(f"{module}.OPEN_SEQUENCES_MAX", 1)
        log, write = Log(), variable.Set(V, ONE)
        log.do(0, write)
        refusal = log.do(0, write)
        assert refusal[0] == Code.LIMIT
        session, sequence = key = log.key
        if is_cancelled:
            log.do(0, Cancel(sequence))
            log.oracle.check_response(key, write, *refusal, 0)
        else:
            assert log.add(Command(session, sequence, sequence - 1, write)).results[0][0] == OK
            with pytest.raises(Violation, match="but the log has"):
                log.oracle.check_response(key, write, *refusal, 0)


class TestRealTime:
    """A request sent after another one's response is ordered after it."""

    def test_oracle_rejects_write_applied_before_invocation(self) -> None:
        log = Log()
        _, revision = log.do(0, variable.Set(V, ONE))
        made = variable.Set(V, ONE)
        _accepts(log, made, OK, revision, log.index - 1, shows=log.index)
        _rejects(log, "real time", made, OK, revision, log.index)


ENTRIES = 3 * DIGEST_EVERY


def _payload(number: int) -> bytes:
    """Return the nth log entry. The first opens session 1, and the others set a variable."""
    if number == 0:
        return entry(opening(1))
    return entry(Command(1, number, number - 1, variable.Set(V, ONE)), now_ms=number)


def _index(number: int) -> int:
    """Return the log index of the nth entry, allowing for the no-ops between entries."""
    return 2 + number + number // 5


class Replicas:
    """State machines "a" and "b", and the checker that observes them."""

    def __init__(self) -> None:
        self.checks = StateChecks(Oracle())
        self.machines: dict[str, Machine] = {}
        for name in "ab":
            self.start(name)

    def start(self, name: str) -> None:
        self.machines[name] = Machine(KINDS)
        self.checks.on_started(name)

    def apply(
        self,
        name: str,
        number: int,
        *,
        index: int | None = None,
        payload: bytes | None = None,
        falsify: Falsify = lambda applied: None,
    ) -> None:
        payload = _payload(number) if payload is None else payload
        applied = self.machines[name].apply_entry(payload)
        falsify(applied)
        index = _index(number) if index is None else index
        self.checks.on_applied(name, index, payload, applied, self.machines[name])

    def apply_all(self, name: str, first: int = 0, end: int = ENTRIES) -> None:
        for number in range(first, end):
            self.apply(name, number)

    def restore(self, name: str, number: int, *, change: Callable[[Machine], object] | None = None) -> None:
        """Restore a replica from a snapshot taken after `number` entries."""
        other = Machine(KINDS)
        for earlier in range(number):
            other.apply_entry(_payload(earlier))
        if change is not None:
            change(other)
        self.start(name)
        self.machines[name].restore(other.begin_snapshot())
        self.checks.on_restored(name, _index(number - 1), self.machines[name])


def _change(machine: Machine) -> None:
    machine.apply(0, [Command(1, 999, 0, variable.Set(b"other", TWO))])


class TestOrder:
    """Every entry is applied once and in order."""

    def test_state_checker_rejects_repeated_or_decreasing_apply_index(self) -> None:
        for index in (_index(4), _index(2)):
            replicas = Replicas()
            replicas.apply_all("a", 0, 5)
            rejects(
                "applied once and in order",
                lambda replicas=replicas, index=index: replicas.apply("a", 5, index=index),  # type: ignore[misc]
            )

    def test_state_checker_rejects_restart_that_skips_entries(self) -> None:
        replicas = Replicas()
        replicas.apply_all("a")
        replicas.start("a")
        rejects("applied once and in order", lambda: replicas.apply("a", 3))


class TestState:
    """The state after a given entry is the same, however it was reached."""

    def test_state_checker_rejects_snapshot_of_diverged_state(self) -> None:
        replicas = Replicas()
        replicas.apply_all("a")
        number = 2 * DIGEST_EVERY
        rejects("same log, same state", lambda: replicas.restore("b", number, change=_change))

    def test_state_checker_compares_final_snapshots_bytewise(self) -> None:
        replicas = Replicas()
        for name in "ab":
            replicas.apply_all(name)
        replicas.checks.compare_snapshots(replicas.machines)
        replicas.machines["b"].apply(10**6, [])
        rejects("same log, same state", lambda: replicas.checks.compare_snapshots(replicas.machines))


class TestModel:
    """At the end of a run, every replica answers queries as the model does."""

    MADE: tuple[Operation[Any], ...] = (
        variable.Set(b"\xa1v", ONE),
        queue.Put(b"q", [ONE]),
        lock.Acquire([b"l"]),
        event.Set(b"e"),
        semaphore.Acquire(b"s", 2),
        lock.Acquire([b"m", b"n"], 2),
        lock.Acquire([b"r"], shared=True),
        topic.Publish(b"t", 9, 99, 0, [ONE, TWO]),
    )
    # Divergences that leave all object counts unchanged.
    CHANGES: tuple[Operation[Any], ...] = (
        variable.Set(b"\xa1v", TWO),
        queue.Put(b"q", [TWO]),
        semaphore.Acquire(b"s", 2),
        lock.Acquire([b"r"], shared=True),
        topic.Publish(b"t", 9, 99, 0, [TWO]),
        topic.Publish(b"t", 1, 99, 0, [ONE]),
    )

    def _replicas(self) -> Replicas:
        replicas = Replicas()
        replicas.apply("a", 0, payload=entry(raising(), opening(1)))
        for number, operation in enumerate(self.MADE, start=1):
            replicas.apply("a", number, payload=entry(Command(1, number, number - 1, operation)))
        return replicas

    def test_state_checker_rejects_replica_missing_objects_of_model(self) -> None:
        replicas = self._replicas()
        replicas.checks.compare_with_model({"a": replicas.machines["a"]})
        rejects("machine", lambda: replicas.checks.compare_with_model({"b": replicas.machines["b"]}))

    @pytest.mark.parametrize("operation", CHANGES)
    def test_state_checker_rejects_replica_with_change_unknown_to_model(
        self, operation: Operation[Any]
    ) -> None:
        replicas, number = self._replicas(), len(self.MADE)
        replicas.machines["a"].apply_entry(entry(Command(1, number + 1, number, operation)))
        rejects("machine", lambda: replicas.checks.compare_with_model({"a": replicas.machines["a"]}))
