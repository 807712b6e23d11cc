"""Workload specific to the synchronous API: `with` blocks, and transactions that are retried on a thread.

The calls are recorded like asyncio calls, and checked in the same history.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

import raftcoord
from raftcoord.protocol.errors import CallTimeout, NotHolder, RaftcoordError
from raftcoord.sync.loop_thread import call
from simulator.caller import Caller, step_timeout_s
from simulator.client_objects import numeric_suffix
from simulator.kind import Call
from simulator.kinds.store import ACCOUNTS
from simulator.programs import call_on_thread
from simulator.records import Outcome, Record
from simulator.scenarios.scenario import Step


def _finish_record(caller: Caller, record: Record, result: Any = None, outcome: Outcome = Outcome.OK) -> None:
    record.result, record.outcome = result, outcome
    record.return_at, record.session = caller.host.now, caller.host.session_id


def _hold(
    caller: Caller, step: Step, kind: str, release: str, argument: Any, make_context: Callable[[], Any]
) -> None:
    """Hold a grant in a `with` block, and record the acquire and the release."""
    acquire_record = caller.host.new_record(caller.thread, kind, step.name, argument)
    release_record: Record | None = None
    try:
        with make_context() as held:
            _finish_record(caller, acquire_record, held.fence)
            call(asyncio.sleep(step.hold_ms / 1000))
            if kind == "acquire_read":
                _read_again(held)
            release_record = caller.host.new_record(caller.thread, release, step.name, acquire_record.result)
        _finish_record(caller, release_record)
    except CallTimeout:
        _finish_record(caller, acquire_record, outcome=Outcome.FAILED)
    except RaftcoordError as error:  # the grant was lost, or the outcome is unknown
        if isinstance(error, NotHolder):
            caller.fail("locks", f"leaving a block failed: {error}")
        _finish_record(caller, release_record or acquire_record, outcome=Outcome.UNKNOWN)


def _block(kind: str, release: str, argument: Any, make_context: Callable[[Any, Step], Any]) -> Any:
    async def work(caller: Caller, step: Step, value: str) -> None:
        client = caller.objects.program.client
        await call_on_thread(
            lambda: _hold(caller, step, kind, release, argument, lambda: make_context(client, step))
        )

    return work


def _lock(client: Any, step: Step) -> Any:
    return raftcoord.Lock(step.name, client).hold(step_timeout_s(step))


def _reader(client: Any, step: Step) -> Any:
    return raftcoord.RWLock(step.name, client).read(step_timeout_s(step))


def _read_again(held: Any) -> None:
    """Enter a nested read block, which must not wait for a writer that has arrived meanwhile."""
    with raftcoord.RWLock(held.name, held.client).read():
        pass


def _semaphore(client: Any, step: Step) -> Any:
    return raftcoord.Semaphore(numeric_suffix(step.name, "s"), step.name, client).hold(step_timeout_s(step))


async def _transfer(caller: Caller, step: Step, value: str) -> None:
    """Move one unit between the accounts in a synchronous transaction."""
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
