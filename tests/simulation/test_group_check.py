"""The checker for queue groups rejects what it must, and the group and worker calls reach their cases."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from raftcoord import aio
from raftcoord.protocol.errors import ClaimRequired
from raftcoord.testing.world.programs import patch_for_programs
from raftcoord.testing.world.violation import Violation
from simulator.checks.groups import GroupedItems, check_groups
from simulator.records import Outcome, Record, succeeded
from simulator.scenarios.scenario import ClientPlan, Scenario
from simulator.simulation import simulate
from tests.simulation.call_history_builder import History
from tests.simulation.small_scenarios import after_run, calling, fault, steps


def verdict(script: str, **first: Any) -> str | None:
    """Check sequential calls, such as "put:a claim:a". Return the violated invariant, or None.

    The put of item "a" has the fields `first`. "lost_ack" is an ack with an unknown outcome.
    """
    history = History()
    for kind, _, value in (word.partition(":") for word in script.split()):
        if kind == "put":
            fields: dict[str, Any] = {"group": "g"} | (first if value == "a" else {})
            history.add("put_grouped", GroupedItems(list(value), **fields))
        elif kind == "lost_ack":
            history.add("ack", value, outcome=Outcome.UNKNOWN)
        else:
            result = {"claim": (value, 1), "claim_many": list(value)}.get(kind, value)
            history.add(kind, int(value) if value.isdigit() else value, result)
    try:
        check_groups(history.records)
    except Violation as violation:
        return violation.invariant
    return None


@pytest.mark.parametrize(
    ("script", "invariant"),
    [
        ("put:ab claim:a nack:a claim:a ack:a claim:b ack:b", None),
        ("put:ab claim:a claim:b ack:b", None),  # "a" may have been dropped
        ("put:ab claim:a claim:b lost_ack:a", None),
        ("put:ab claim:a claim:b ack:a", "group limit"),
        ("put:ab claim_many:ab ack:a", "group limit"),
        ("put:ab claim:a nack:a claim:b ack:b claim:a", "group limit"),
        ("put:ab job:a prefetch:b job:a", "group limit"),
        ("put:ab claim:b ack:b claim:a", "group order"),
        ("put:a put:b claim:b ack:b claim:a", "group order"),
        ("put:ab claim:a nack:a claim:b ack:b requeue_dead claim:a", None),
        ("put:ab claim:a nack:a claim:b ack:b claim:a requeue_dead", "group limit"),
        ("group_limit:2 put:abc claim:b claim:a ack:b claim:c ack:a", None),
        ("group_limit:2 put:abc claim:a claim:b claim:c ack:a ack:b", "group limit"),
        ("group_limit:0 put:abc claim:a claim:b claim:c ack:a ack:b", None),
        ("put:ab group_limit:2 group_limit:1 claim:a claim:b ack:a", None),
        ("put:ab claim:a claim:b group_limit:2 ack:a", "group limit"),
    ],
)
def test_group_checker_rejects_only_what_the_guarantee_forbids(script: str, invariant: str | None) -> None:
    assert verdict(script) == invariant


@pytest.mark.parametrize("first", [{"group": "other"}, {"priority": 1}, {"is_delayed": True}], ids=str)
def test_group_checker_orders_only_items_that_joined_one_group_at_one_priority(first: dict[str, Any]) -> None:
    assert verdict("put:a put:b claim:b ack:b claim:a", **first) is None


def records_of(scenario: Scenario, kind: str) -> list[Record]:
    with patch_for_programs():
        return after_run(scenario, lambda world: [record for record in world.records if record.kind == kind])


def test_simulated_cluster_refuses_grouped_puts_until_it_is_upgraded() -> None:
    puts = [replace(step, hold_ms=0) for step in steps(*[("put_grouped", "jobs")] * 2, think_ms=1000)]
    scenario = replace(
        calling(replicas=1, release="before groups"),
        clients=(ClientPlan(threads=((*puts, *steps(("take_work", "jobs"))),)),),
        faults=(fault("install", "r1", at_ms=1100, release="this"), fault("upgrade", at_ms=1800)),
    )
    assert [put.outcome for put in records_of(scenario, "put_grouped")] == [Outcome.FAILED, Outcome.OK]
    assert isinstance(records_of(scenario, "take")[0].result, ClaimRequired)


def working(*, is_synchronous: bool = False) -> Scenario:
    calls = steps(*[("put_much_work", "work2")] * 3, ("work", "work2"))
    return replace(
        calling(replicas=1), clients=(ClientPlan(threads=(calls,), is_synchronous=is_synchronous),)
    )


@pytest.mark.parametrize("is_synchronous", [False, True], ids=["asyncio", "blocking"])
def test_simulated_worker_runs_jobs(is_synchronous: bool) -> None:
    scenario = working(is_synchronous=is_synchronous)
    assert len(records_of(scenario, "job")) >= 4
    assert succeeded(*records_of(scenario, "work"))


@pytest.mark.parametrize("text", ["exceeds a concurrency", "returned while"])
def test_checker_detects_broken_worker(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    work = aio.Queue.work

    async def broken(queue: Any, handler: Any, *, concurrency: int, timeout: float) -> None:
        if text == "exceeds a concurrency":
            await work(queue, handler, concurrency=concurrency + 1, timeout=timeout)
        else:
            job = asyncio.create_task(handler(await queue.claim()))
            await asyncio.wait([job], timeout=0.001)

    monkeypatch.setattr(aio.Queue, "work", broken)
    violation = simulate(working()).violation
    assert violation is not None
    assert (violation.invariant, text in violation.text) == ("workers", True)
