"""Simulated clients send every operation that a real client can send.

If this test fails, add the missing call to `simulator/kinds/`.
"""

from typing import Any

import msgspec
import pytest

from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.limit.operations import GiveBack, Take, Until
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.store.operations import CommitWithAppend, TimeOfDay
from raftcoord.objects.topic.operations import Append
from raftcoord.objects.variable.operations import Reserve, Swap
from raftcoord.protocol.errors import Code
from raftcoord.protocol.fenced import Fenced
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.sessions import ClientNames, SessionOrigins
from simulator.checks.oracle import Oracle
from simulator.kind import Call, Theme
from simulator.kinds import THEMES
from simulator.scenarios.generate import PROFILES
from simulator.scenarios.scenario import ClientPlan, Step
from simulator.simulation import simulate
from tests.simulation.small_scenarios import calling

pytestmark = pytest.mark.slow

NOT_HERE = {
    # Only stored logs and older clients have these.
    *(queue.Claim, queue.ClaimLabelled, queue.ClaimMany, queue.Items, queue.ItemsExplained, Reserve),
    # Sent only before cluster version 11.
    *(queue.ClaimExplained, queue.ClaimManyExplained, queue.ClaimManyMapped, queue.Claims, queue.ItemsPlaced),
    *(Take, GiveBack, Until),  # sent only before cluster version 10
    Swap,  # sent in `dask_programs`, by a shared client that this test does not watch
    ClientNames,  # sent only if an object has a holder or waiter at the moment it is listed
    SessionOrigins,  # sent only by operator tools
    *(Append, CommitWithAppend, TimeOfDay),  # sent only by the HTTP gateway
}


def _step(name: str, call: Call, gives_up: bool) -> Step:
    return Step(
        kind=call.name,
        name=name,
        think_ms=10,
        timeout_ms=200,
        cancel_at_answer=gives_up and call.is_cancellable,
        hold_ms=100,
    )


def _plan(theme: Theme) -> ClientPlan:
    """Return a client that makes every call of a theme, both to completion and with cancellation.

    Two threads run the calls to completion, because every second thread subscribes at followers. The last
    thread runs alone, so no other party reaches its barrier.
    """
    calls, first, last = theme.calls * 2, theme.names[0], theme.names[-1]
    threads = ((first, False), (first, False), (first, True), (last, True))
    return ClientPlan(
        threads=tuple(tuple(_step(name, call, gives_up) for call in calls) for name, gives_up in threads)
    )


def test_simulated_clients_send_every_operation(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: set[type[Operation[Any]]] = set()
    check_answer = Oracle.check_response

    def watched(oracle: Oracle, key: Any, operation: Operation[Any], *rest: Any) -> None:
        sent.update([type(operation), *[Fenced] * (rest[0] == Code.FENCED)])  # only the wire has the wrapper
        check_answer(oracle, key, operation, *rest)

    monkeypatch.setattr(Oracle, "check_response", watched)
    one = msgspec.structs.replace(calling(), clients=tuple(map(_plan, THEMES)))
    parking = Step(kind="put_grouped", name="jobs", count=2), Step(kind="queue_status", name="jobs")
    calls = "put_grouped claim_snooze skip put_grouped claim_reject requeue_group clear_group"
    outcomes = tuple(Step(kind=kind, name="work2", timeout_ms=200, count=3) for kind in calls.split())
    calls = "put_much_work put_much_work prefetch put_grouped skip_by_job_id fenced_wait"
    jobs = tuple(Step(kind=kind, name="jobs", timeout_ms=200, count=3) for kind in calls.split())
    for scenario in (
        one,
        PROFILES["recipes"](2),
        PROFILES["changes_together"](1),
        PROFILES["reserve_writes"](1),
        PROFILES["dead_letters"](1),
        PROFILES["job_controls"](1),
        PROFILES["unused_objects"](1),
        msgspec.structs.replace(one, clients=(ClientPlan(threads=(parking,)),)),
        msgspec.structs.replace(one, clients=(ClientPlan(threads=(outcomes * 4,)),)),
        msgspec.structs.replace(one, clients=(ClientPlan(threads=(jobs,)),)),
    ):
        assert simulate(scenario).violation is None
    assert sent | NOT_HERE == Machine(KINDS).requests
