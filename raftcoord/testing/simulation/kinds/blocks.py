"""What only threads do: `with` blocks, and transactions whose functions are called again.

What they do is recorded as the calls of the asyncio objects are, and judged with them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

import raftcoord
from raftcoord.protocol.errors import CallTimeout, RaftcoordError
from raftcoord.sync.loop_thread import call
from raftcoord.testing.simulation.caller import Caller, seconds
from raftcoord.testing.simulation.kind import Call
from raftcoord.testing.simulation.kinds.store import ACCOUNTS
from raftcoord.testing.simulation.objects import number_in
from raftcoord.testing.simulation.records import Outcome, Record
from raftcoord.testing.simulation.scenarios.scenario import Step
from raftcoord.testing.world.programs import call_on_thread


def _end(caller: Caller, record: Record, result: Any = None, outcome: Outcome = Outcome.OK) -> None:
    record.result, record.outcome = result, outcome
    record.return_at, record.session = caller.host.now, caller.host.session_id


def _hold(
    caller: Caller, step: Step, kind: str, release: str, argument: Any, begin: Callable[[], Any]
) -> None:
    """Hold something in a `with` block."""
    asked = caller.host.new_record(caller.thread, kind, step.name, argument)
    given_back: Record | None = None
    try:
        with begin() as held:
            _end(caller, asked, held.fence)
            call(asyncio.sleep(step.hold_ms / 1000))
            given_back = caller.host.new_record(caller.thread, release, step.name, asked.result)
        _end(caller, given_back)
    except CallTimeout:
        _end(caller, asked, outcome=Outcome.FAILED)
    except RaftcoordError:  # it was lost, or nobody knows
        _end(caller, given_back or asked, outcome=Outcome.UNKNOWN)


def _block(kind: str, release: str, argument: Any, begin: Callable[[Any, Step], Any]) -> Any:
    async def work(caller: Caller, step: Step, value: str) -> None:
        client = caller.objects.program.client
        await call_on_thread(
            lambda: _hold(caller, step, kind, release, argument, lambda: begin(client, step))
        )

    return work


def _lock(client: Any, step: Step) -> Any:
    return raftcoord.Lock(step.name, client).hold(seconds(step))


def _reader(client: Any, step: Step) -> Any:
    return raftcoord.RWLock(step.name, client).read(seconds(step))


def _semaphore(client: Any, step: Step) -> Any:
    return raftcoord.Semaphore(number_in(step.name, "s"), step.name, client).hold(seconds(step))


async def _transfer(caller: Caller, step: Step, value: str) -> None:
    """Move one from one account to another, in a transaction of a thread."""
    client = caller.objects.program.client
    accounts = [raftcoord.Variable[int](name, client) for name in ACCOUNTS]

    def move(transaction: raftcoord.Transaction) -> None:
        ours, theirs = (transaction.get(account, 0) for account in accounts)
        transaction.set(accounts[0], ours - 1)
        transaction.set(accounts[1], theirs + 1)

    await caller.call(step, "transfer", None, call_on_thread(lambda: client.transact(move, "4s")))


CALLS: Final = (
    Call("with_lock", 1, _block("acquire", "release", True, _lock)),
    Call("with_reader", 1, _block("acquire_read", "release", True, _reader)),
    Call("with_semaphore", 1, _block("acquire_lease", "release_lease", None, _semaphore)),
    Call("transfer_in_thread", 1, _transfer),
)
