"""Calls of simulated clients on every object kind, and the checks that run during them."""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from raftcoord import aio
from raftcoord.machine import Machine
from raftcoord.objects.semaphore.operations import Status
from raftcoord.protocol.errors import NotHolder, OutcomeUnknown
from raftcoord.protocol.operation import Operation
from simulator.checked_world import CheckedWorld
from simulator.client_objects import BelievedGrant, ClientObjects
from simulator.clients import ClientHost
from simulator.records import Outcome
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Step
from simulator.simulation import simulate
from tests.simulation.broken import VARIANTS
from tests.simulation.small_scenarios import OTHER_CALLS, after_run, calling, steps

pytestmark = pytest.mark.slow

SLOW: dict[str, int] = {"election_timeout_ms": 3000, "heartbeat_ms": 500}  # makes waiting cheap

HELD = (
    ("lock", "l1", "lock 'l1'"),
    ("rlock", "l1", "lock 'l1'"),
    ("multilock", "l1+l2", "multilock ('l1', 'l2')"),
    ("read_lock", "l1", "rwlock 'l1'"),
    ("write_lock", "l1", "rwlock 'l1'"),
    ("semaphore", "s1", "semaphore 's1'"),
    ("claim_ack", "q1", "queue 'q1'"),
)


def _broken(one: Scenario, invariant: str) -> str:
    violation = simulate(one).violation
    assert violation is not None
    assert violation.invariant == invariant, violation
    return violation.text


def test_simulated_clients_succeed_with_every_call_kind() -> None:
    def look(world: CheckedWorld) -> None:
        succeeded = {
            record.kind for record in world.records if record.outcome is Outcome.OK and record.result
        }
        assert succeeded >= {
            "event_set",
            "event_wait",
            "acquire_lease",
            "acquire_many",
            "multilock_holders",
            "acquire",
            "acquire_read",
            "acquire_write",
            "publish",
            "read_topic",
            "topic_status",
            "update",
            "get",
            "claim",
        }

    after_run(calling(*OTHER_CALLS, clients=3), look)


@pytest.mark.parametrize(("kind", "name", "what"), HELD)
def test_simulated_client_reports_each_held_grant(
    kind: str, name: str, what: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    believed = ClientHost.believed_grants
    seen: set[str] = set()

    def beliefs(client: ClientHost) -> Iterator[BelievedGrant]:
        for belief in believed(client):
            seen.add(belief.description)
            yield belief

    monkeypatch.setattr(ClientHost, "believed_grants", beliefs)
    holds = Step(kind=kind, name=name, hold_ms=500)
    plan = ClientPlan(threads=((*steps(("put", "q1")), holds), steps(*[("semaphore", "s9")] * 10)))
    one = msgspec.structs.replace(calling(**SLOW), clients=(plan,))
    assert simulate(one).violation is None
    assert seen - {"semaphore 's9'"} == {what}


@pytest.mark.parametrize(("kind", "name", "what"), HELD)
@pytest.mark.parametrize(
    ("fault", "variant"),
    [
        ("cut_client", "client_trusts_session_beyond_ttl"),
        ("pause_client", "client_trusts_session_until_notified"),
    ],
)
def test_checker_detects_client_using_grant_after_session_expiry(
    kind: str, name: str, what: str, fault: str, variant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    holds = Step(kind=kind, name=name, hold_ms=4000)
    plan = ClientPlan(ttl_ms=1000, threads=((*steps(("put", "q1")), holds),))
    one = msgspec.structs.replace(
        calling(),
        clients=(plan,),
        faults=(Fault(at_ms=800, kind=fault, target="c1", last_ms=3000),),
        heal_ms=5000,
    )
    assert simulate(one).violation is None
    with VARIANTS[variant].apply():
        assert "considers expired session" in _broken(one, "client expires first")
        monkeypatch.setattr(
            CheckedWorld, "_on_expired", lambda world, session: None
        )  # its holds are checked too
        assert f"believes it holds {what}" in _broken(one, "one holder")


@pytest.mark.parametrize("kind", ["lock", "semaphore", "multilock", "read_lock", "write_lock", "claim_ack"])
def test_checker_detects_successful_release_after_loss_notification(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = {"semaphore": "s2", "claim_ack": "q1"}.get(kind, "x")
    one = calling(("put", "q1"), (kind, name), **SLOW)
    assert simulate(one).violation is None
    monkeypatch.setattr(ClientObjects, "was_notified_of_loss", lambda objects, handle: True)
    _broken(one, "one holder")


@pytest.mark.parametrize(
    ("kind", "handle"),
    [
        ("semaphore", aio.Semaphore),
        ("multilock", aio.MultiLock),
        ("read_lock", aio.RWLock),
        ("rlock", aio.RLock),
    ],
)
def test_checker_detects_failed_release_of_held_grant(
    kind: str, handle: type[aio.Lock], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def release(held: Any) -> None:
        raise NotHolder("no")

    monkeypatch.setattr(handle, "release", release)
    _broken(calling((kind, "s2"), **SLOW), "locks")


def test_checker_detects_changing_fencing_token_in_reentrant_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = iter(range(100))
    assert simulate(calling(("rlock", "l1"), **SLOW)).violation is None
    monkeypatch.setattr(aio.RLock, "fence", property(lambda lock: next(numbers)))
    _broken(calling(("rlock", "l1"), **SLOW), "locks")


def test_checker_detects_subscription_advancing_without_message(monkeypatch: pytest.MonkeyPatch) -> None:
    async def get(subscription: Any, timeout: float | None) -> None:
        subscription._missed += 1
        raise OutcomeUnknown("nothing")

    assert simulate(calling(("read_topic", "t1"), **SLOW)).violation is None
    monkeypatch.setattr(aio.Sub, "get", get)
    assert "moved the subscription" in _broken(calling(("read_topic", "t1"), **SLOW), "topics")


def test_simulated_subscriber_resumes_at_offset_after_restart() -> None:
    calls = [("publish_many", "t1"), ("read_topic", "t1"), ("put", "q1"), ("claim_abandon", "q1")]
    one = calling(*calls * 2, **SLOW)
    step = one.clients[0].threads[0][3]
    plan = msgspec.structs.replace(
        one.clients[0],
        threads=(
            tuple(
                msgspec.structs.replace(s, count=1) if s.kind == step.kind else s
                for s in one.clients[0].threads[0]
            ),
        ),
    )

    def look(world: CheckedWorld) -> None:
        reads = [record for record in world.records if record.kind == "read_topic"]
        assert [record.incarnation for record in reads] == [1, 1, 2, 2]
        offsets = [record.result[0] for record in reads]
        assert offsets == list(range(offsets[0], offsets[0] + 4))

    after_run(msgspec.structs.replace(one, clients=(plan,)), look)


def test_checker_detects_final_state_differing_from_model(monkeypatch: pytest.MonkeyPatch) -> None:
    query = Machine.query

    def broken(machine: Machine, operation: Operation[Any]) -> Any:
        return (0, [2, 1, 0]) if isinstance(operation, Status) else query(machine, operation)

    one = calling(("semaphore", "s2"), **SLOW)
    assert simulate(one).violation is None
    monkeypatch.setattr(Machine, "query", broken)
    assert "final read" in _broken(one, "machine")
