"""Register workload: registers (read, write, compare-and-set) and counters are linearizable.

The functions have the names that Jepsen's own tests use, so that other checkers recognize them.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

from jepsen_tests.clients.worker import Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.settings import RAFTCOORD
from jepsen_tests.stores import STORES
from jepsen_tests.workloads.workload import Finding, LinearizabilityCheck, Problem, group_by_key
from raftcoord import UNSET
from raftcoord.testing import models
from raftcoord.testing.linearizability import Operation

FUNCTIONS: Final = frozenset({"read", "write", "cas", "add"})


class Register:
    """Uses `Variable` handles as registers and counters."""

    description = "registers with read, write and compare-and-set, and counters with add"

    async def step(self, worker: Worker) -> None:
        missing = _missing(worker)
        is_counter = worker.rng.random() < 0.3 and "add" not in missing
        key = worker.key("counter", 0.3) if is_counter else worker.key("register", 0.7)
        if not worker.take_call_budget(key):
            return
        choice = worker.rng.random()
        if choice < 0.45:
            await _read(worker, key, worker.timeout_s(0) if worker.settings.store == RAFTCOORD else 0)
        elif is_counter:
            counter = await worker.objects.make_handle("Variable", key, needs=("add",))
            await worker.call("add", key, 1, worker.objects.invoke(counter.add, 1))
        elif choice < 0.75 or "cas" in missing:
            await _write(worker, key)
        else:
            await _cas(worker, key, worker.state.get(key))

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        for key in sorted(set().union(*(keys.get(f, set()) for f in FUNCTIONS))):
            # A failed read does not distinguish an unset variable from a timeout, but a CAS does.
            if "cas" not in _missing(worker):
                await _cas(worker, key, None)
            await _read(worker, key)

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        for key, key_calls in group_by_key(calls, FUNCTIONS).items():
            kept = [call for call in key_calls if call.type != "fail" or call.is_refused or _was_unset(call)]
            operations = [_operation(call) for call in kept]
            yield LinearizabilityCheck(
                what=key, model=models.RegisterModel(), operations=operations, calls=kept, diagnose=_diagnose
            )


def _missing(worker: Worker) -> frozenset[str]:
    """Return the functions that the store under test does not support."""
    store = worker.settings.store
    return frozenset() if store == RAFTCOORD else STORES[store].missing


async def _read(worker: Worker, key: str, timeout_s: float = 0) -> None:
    variable = await worker.objects.make_handle("Variable", key)
    outcome = await worker.call("read", key, None, worker.objects.invoke(variable.get, timeout=timeout_s))
    if outcome.is_ok:
        worker.state[key] = outcome.result


async def _write(worker: Worker, key: str) -> None:
    variable, value = await worker.objects.make_handle("Variable", key), worker.new_value()

    async def work() -> int:
        await worker.objects.invoke(variable.set, value)
        return value

    await worker.call("write", key, value, work())


async def _cas(worker: Worker, key: str, expected: Any) -> None:
    variable = await worker.objects.make_handle("Variable", key, needs=("compare_and_set",))
    value = worker.new_value()

    async def work() -> list[Any]:
        kept = UNSET if expected is None else expected
        if not await worker.objects.invoke(variable.compare_and_set, kept, value):
            raise Refused("the value did not match")
        return [expected, value]

    await worker.call("cas", key, [expected, value], work())


def _was_unset(call: Call) -> bool:
    """Whether a read failed because the variable was unset. Other failed reads carry no information."""
    is_negative = call.was_not_ready or (call.error or "").endswith(" is not set")
    return call.f == "read" and call.type == "fail" and is_negative


def _diagnose(problem: Problem, calls: Sequence[Call]) -> Problem:
    """Find the first acknowledged write that a later call missed. It is lost unless it reappears."""
    writes = [call for call in calls if call.type == "ok" and call.f != "read"]
    sources = {_written(call): call for call in calls if call.f in ("write", "cas")}
    sources |= {call.result: call for call in writes if call.f == "add"}
    observers = [call for call in calls if _was_unset(call) or (call.type == "ok" and call.f != "write")]
    for write in sorted(writes, key=lambda call: call.returned_at or 0):
        later = [call for call in observers if call.called_at > (write.returned_at or 0)]
        missing = [call for call in later if _predates(_seen(call), write, sources)]
        if missing:
            if write.f == "add":  # a lower total can be a stale read, unless it was added to or is final
                proofs = [call for call in missing if call.f == "add" or call.is_final]
            else:
                proofs = [] if any(_seen(call) == _written(write) for call in later) else missing
            observer = (proofs or missing)[0]
            problem = replace(problem, calls=[write, observer], lost=write if proofs else None)
            if source := sources.get(_seen(observer)):
                return replace(problem, calls=[source, *problem.calls], stale=(observer, source))
            return problem
    return problem


def _written(call: Call) -> Any:
    return call.value[1] if call.f == "cas" else call.value


def _seen(call: Call) -> Any:
    """Return the value that a read, `add` or successful `cas` found, or None for an unset variable."""
    if call.type != "ok":
        return None
    if call.f == "add":
        return call.result - call.value
    return call.value[0] if call.f == "cas" else call.result


def _predates(value: Any, write: Call, sources: dict[Any, Call]) -> bool:
    """Whether a variable can have had `value` only before `write`. Written values are unique."""
    if value is None:
        return True
    if write.f == "add":
        return bool(value < write.result)
    source = sources.get(value)
    return source is not None and source.returned_at is not None and source.returned_at < write.called_at


def _operation(call: Call) -> Operation:
    match call.f:
        case "read" if call.is_refused or _was_unset(call):
            return call.to_operation(models.GetNow(), UNSET)
        case "read":
            return call.to_operation(models.Get(), call.result)
        case "write":
            return call.to_operation(models.Set(call.value))
        case "add":
            return call.to_operation(models.Add(call.value), call.result)
    expected, value = call.value
    operation_input = models.CompareAndSet(UNSET if expected is None else expected, value)
    return call.to_operation(operation_input, call.type == "ok")


WORKLOAD: Final = Register()
