"""Checks the table in `docs/concepts/timeouts.md` against a real cluster without a quorum."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftcoord import (
    Barrier,
    Client,
    ClientState,
    Event,
    Latch,
    LocalCluster,
    Lock,
    NoAnswer,
    NotConnected,
    Queue,
    RateLimit,
    Semaphore,
    Variable,
)
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SHORT = "200ms"


def enter(block) -> bool:
    with block:
        return True


def calls_that_raise(client: Client) -> dict[str, Callable[[], object]]:
    variable, queue = Variable("variable"), Queue("queue")
    return {
        "set": lambda: variable.set(1),
        "add": variable.add,
        "qsize": queue.qsize,
        "transact": lambda: client.transact(lambda transaction: transaction.add(variable, 1)),
        "get with a default": lambda: variable.get(default=0),
        "acquire with timeout=0": lambda: Lock("lock").acquire(timeout=0),
        "wait with timeout=0": lambda: Event("event").wait(timeout=0),
        "Variable.get": lambda: variable.get(timeout=SHORT),
        "Queue.get": lambda: queue.get(timeout=SHORT),
        "put": lambda: queue.put(1, timeout=SHORT),
        "claim": lambda: queue.claim(timeout=SHORT),
        "claims": lambda: list(queue.claims(timeout=SHORT)),
        "join": lambda: queue.join(timeout=SHORT),
        "hold": lambda: enter(Lock("lock").hold(timeout=SHORT)),
        "Event.wait": lambda: Event("event").wait(timeout=SHORT),
        "Latch.wait": lambda: Latch("latch", 1).wait(timeout=SHORT),
        "Barrier.wait": lambda: Barrier("barrier", 2).wait(timeout=SHORT),
        "RateLimit.acquire": lambda: RateLimit("limit", 1, per="1s").acquire(timeout=SHORT),
    }


RETURN_FALSE: dict[str, Callable[[], object]] = {
    "Lock.acquire": lambda: Lock("lock").acquire(timeout=SHORT),
    "Semaphore.acquire": lambda: Semaphore("semaphore", 2).acquire(timeout=SHORT),
}
CONTINUE: dict[str, Callable[[], object]] = {
    "put": lambda: Queue("later").put(1),
    "get": lambda: Queue("later").get(),
    "with lock": lambda: enter(Lock("later")),
}


def outcomes(calls: dict[str, Callable[[], object]]) -> dict[str, object]:
    """Make the calls concurrently, and return the result or the exception class of each."""
    with ThreadPoolExecutor(len(calls)) as pool:
        futures = {name: pool.submit(call) for name, call in calls.items()}
    return {name: type(one.exception()) if one.exception() else one.result() for name, one in futures.items()}


def test_calls_without_a_leader_behave_as_documented() -> None:
    with LocalCluster() as cluster, ThreadPoolExecutor(len(CONTINUE)) as pool:
        client = Client(cluster.address, timeout="1s", session_ttl="5m")
        try:
            client.connect(timeout="1m")
            leader = cluster.leader()
            cluster.kill((leader + 1) % 3)
            cluster.kill(leader)
            assert eventually(lambda: client.state is ClientState.SUSPENDED)

            waiting = [pool.submit(call) for call in CONTINUE.values()]
            raising = calls_that_raise(client)
            expected = dict.fromkeys(raising, NoAnswer) | dict.fromkeys(RETURN_FALSE, False)
            assert outcomes(raising | RETURN_FALSE) == expected

            new = Client(cluster.address, timeout=SHORT, set_as_default=False)
            first_calls = {
                "get": Queue("queue", client=new).get,
                "acquire": lambda: Lock("lock", client=new).acquire(timeout=SHORT),
            }
            assert outcomes(first_calls) == dict.fromkeys(first_calls, NotConnected)
            new.close()

            assert not any(call.done() for call in waiting)
            cluster.heal()
            assert all(call.result(60) for call in waiting)
        finally:
            client.close()
