"""Pipeline workload: the writes that take effect are a prefix of the calls, and each takes effect once.

One recorded call is a whole pipeline. Its value is `{"writes": [[target, number], ...], "done": 0}`, and its
completion has the final `Pipeline.done`. The writes put into queues, add to a counter and set a variable. One
queue is small, so that many pipelines stop halfway. Nothing is consumed before the final read.

A pipeline that stops with a definite error after some writes is recorded as "ok": exactly `done` writes took
effect. After an "info", `done` is a lower bound.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.queue import drain
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key
from raftcoord.protocol.errors import NotApplied, Rejected

PIPELINE: Final = "pipeline"
FINAL_READ: Final = "read_targets_finally"  # the result maps each target to its items or its value
QUEUES: Final[dict[str, dict[str, int]]] = {"a": {}, "b": {}, "small": {"maxsize": 5}}  # with their options
COUNTER: Final = "counter"
VARIABLE: Final = "variable"
_WEIGHTS: Final = {"a": 12, "b": 6, "small": 1, COUNTER: 4, VARIABLE: 4}
_WRITES_MAX: Final = 12


class Pipeline:
    """Sends short pipelines of `put`, `add` and `set` to objects that all clients share."""

    description = "pipelines of puts, additions and sets"

    async def step(self, worker: Worker) -> None:
        key = worker.key("pipeline")
        if not worker.take_call_budget(key):
            return
        targets = worker.rng.choices([*_WEIGHTS], [*_WEIGHTS.values()], k=worker.rng.randint(1, _WRITES_MAX))
        progress = {"writes": [[target, worker.new_value()] for target in targets], "done": 0}
        work = _send(worker, await _handles(worker, key), progress)
        await worker.call(PIPELINE, key, progress, work, requests=len(targets))

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Drain every queue and read every variable."""
        for key in sorted(keys.get(PIPELINE, set())):
            await worker.call(FINAL_READ, key, None, _read(worker, await _handles(worker, key)))

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        for key, key_calls in group_by_key(calls, {PIPELINE, FINAL_READ}).items():
            reads = [call for call in key_calls if call.f == FINAL_READ and call.type == "ok"]
            if reads:
                yield from _Targets([call for call in key_calls if call.f == PIPELINE], reads[0]).problems()
            else:
                yield Problem(what=key, text="the final read failed", is_proven=False)


async def _handles(worker: Worker, key: str) -> dict[str, Any]:
    make = worker.objects.make_handle
    handles = {name: await make("Variable", f"{key}.{name}", needs=("ttl",)) for name in (COUNTER, VARIABLE)}
    for name, options in QUEUES.items():
        handles[name] = await make("Queue", f"{key}.{name}", needs=("claim",), **options)
    return handles


async def _send(worker: Worker, handles: dict[str, Any], progress: dict[str, Any]) -> dict[str, Any]:
    """Run one pipeline, and update `progress`, which is recorded whatever the outcome."""
    pipeline = worker.objects.pipeline(0)  # do not wait for capacity in the small queue
    methods = {COUNTER: pipeline.add, VARIABLE: pipeline.set}
    try:
        for target, number in progress["writes"]:
            await worker.objects.invoke(methods.get(target, pipeline.put), handles[target], number)
        await worker.objects.invoke(pipeline.flush)
    except NotApplied, Rejected:
        progress["done"] = pipeline.done
        if not pipeline.done:
            raise
    except BaseException:
        progress["done"] = pipeline.done
        raise
    else:
        progress["done"] = len(progress["writes"])  # what `flush` guarantees, whatever `done` says
    return progress


async def _read(worker: Worker, handles: dict[str, Any]) -> dict[str, Any]:
    found: dict[str, Any] = {name: await drain(worker, handles[name]) for name in QUEUES}
    for name, default in ((COUNTER, 0), (VARIABLE, None)):
        found[name] = await worker.objects.invoke(handles[name].get, default=default)
    return found


class _Prefix(NamedTuple):
    """What is known about a pipeline: at least `least` and at most `most` of its writes took effect."""

    call: Call
    least: int
    most: int

    def numbers(self, target: str, count: int) -> list[int]:
        """Return what the first `count` writes wrote to `target`."""
        return [number for name, number in self.call.value["writes"][:count] if name == target]


class _Targets:
    """The checker for all pipelines that wrote to one set of objects."""

    def __init__(self, calls: Sequence[Call], read: Call) -> None:
        self._read, self._found = read, read.result
        self._visible = Counter((name, number) for name in QUEUES for number in self._found[name])
        if self._found[VARIABLE] is not None:
            self._visible[VARIABLE, self._found[VARIABLE]] = 1
        self._writers = {(name, number): call for call in calls for name, number in call.value["writes"]}
        self._prefixes = [self._prefix(call) for call in calls]

    def problems(self) -> Iterator[Problem]:
        """Yield the first problem, if any. Each check relies on the checks before it."""
        checks = self._strays(), self._gaps(), self._reorderings(), self._wrong_sum(), self._stale_value()
        yield from islice(chain(*checks), 1)

    def _prefix(self, call: Call) -> _Prefix:
        writes = [(name, number) for name, number in call.value["writes"]]
        done = call.result["done"] if call.result else 0
        visible = [count for count, write in enumerate(writes, 1) if write in self._visible]
        missing = [at for at, write in enumerate(writes) if write[0] in QUEUES and write not in self._visible]
        most = len(writes) if call.type == "info" else done
        return _Prefix(call, max([done, *visible]), min([most, *missing]))

    def _strays(self) -> Iterator[Problem]:
        for (name, number), count in self._visible.items():
            if (name, number) not in self._writers:
                yield self._problem(f"{name} contains {number}, which was never written to it")
            elif count > 1:
                yield self._problem(f"{name} contains {number} {count} times", self._writers[name, number])

    def _gaps(self) -> Iterator[Problem]:
        for call, least, most in self._prefixes:
            if least > most:
                text = f"write {least} took effect or was acknowledged, but write {most + 1} did not: {call}"
                yield self._problem(text, call)

    def _reorderings(self) -> Iterator[Problem]:
        for name in QUEUES:
            places = {number: place for place, number in enumerate(self._found[name])}
            for prefix in self._prefixes:
                numbers = prefix.numbers(name, prefix.least)
                if numbers != sorted(numbers, key=places.__getitem__):
                    yield self._problem(f"{name} has these items in another order: {numbers}", prefix.call)
            newest: Call | None = None
            for call in (self._writers[name, number] for number in self._found[name]):
                if newest is None or call.called_at > newest.called_at:
                    newest = call
                elif _precedes(call, newest):
                    yield self._problem(f"in {name}, {newest} overtook {call}", call, newest)

    def _wrong_sum(self) -> Iterator[Problem]:
        least = sum(sum(prefix.numbers(COUNTER, prefix.least)) for prefix in self._prefixes)
        most = sum(sum(prefix.numbers(COUNTER, prefix.most)) for prefix in self._prefixes)
        if not least <= self._found[COUNTER] <= most:
            yield self._problem(f"the counter is {self._found[COUNTER]}, but must be {least} to {most}")

    def _stale_value(self) -> Iterator[Problem]:
        value = self._found[VARIABLE]
        writer = self._writers.get((VARIABLE, value))
        for prefix in self._prefixes:
            numbers = prefix.numbers(VARIABLE, prefix.least)
            is_later = writer is None or writer is prefix.call or _precedes(writer, prefix.call)
            if is_later and numbers and numbers[-1] != value:
                yield self._problem(
                    f"the variable is {value}, but was later set to {numbers[-1]}", prefix.call
                )

    def _problem(self, text: str, *calls: Call) -> Problem:
        return Problem(what=self._read.key, text=text, calls=[*calls])


def _precedes(first: Call, second: Call) -> bool:
    return first.returned_at is not None and first.returned_at < second.called_at


WORKLOAD: Final = Pipeline()
