"""List-append workload: transactions that read and append to several lists are strictly serializable.

As in Jepsen, a transaction's steps are `["append", list, value]` and `["r", list, values]`. Values are
unique, so each read reveals the order of the appends, and with it the dependencies between transactions.
Together with the real-time order, these must form an acyclic graph. Elle checks the same history; see
`external_checkers.py`.
"""

from collections.abc import Iterable, Iterator, Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import chain, groupby, islice, pairwise
from typing import Any, Final, TypeAlias

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key

TRANSACTION: Final = "txn"
LISTS: Final = ("a", "b", "c")
_STEPS_MAX: Final = 4
_APPENDS: Final = 0.5

Steps: TypeAlias = list[list[Any]]


class Lists:
    """Runs transactions on lists that are stored in variables, in groups of three."""

    description = "transactions that read and append to lists"

    async def step(self, worker: Worker) -> None:
        group = worker.key("lists")
        if not worker.take_call_budget(group):
            return
        steps: Steps = []
        for _ in range(worker.rng.randint(1, _STEPS_MAX)):
            name = f"{group}.{worker.rng.choice(LISTS)}"
            appends = worker.rng.random() < _APPENDS
            steps.append(["append", name, worker.new_value()] if appends else ["r", name, None])
        await worker.call(TRANSACTION, group, steps, _transact(worker, steps), requests=len(steps) + 1)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Read every list."""
        for group in sorted(keys.get(TRANSACTION, set())):
            steps: Steps = [["r", f"{group}.{name}", None] for name in LISTS]
            await worker.call(TRANSACTION, group, steps, _transact(worker, steps))

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        for group, key_calls in group_by_key(calls, {TRANSACTION}).items():
            yield from _Group(group, key_calls).problems()


async def _transact(worker: Worker, steps: Steps) -> Steps:
    """Run one transaction, and return its steps with the values that it read."""
    names = {step[1] for step in steps}
    lists = {name: await worker.objects.make_handle("Variable", name, needs=("ttl",)) for name in names}

    async def make(transaction: Any) -> Steps:
        done: Steps = []
        for f, name, value in steps:
            found = await transaction.get(lists[name], [])
            if f == "append":
                transaction.set(lists[name], [*found, value])
            done.append([f, name, value if f == "append" else found])
        return done

    result: Steps = await worker.objects.transact(make)
    return result


def _appends(steps: Steps, name: str) -> list[Any]:
    return [value for f, target, value in steps if f == "append" and target == name]


class _Group:
    """The checker for all transactions on one group of lists."""

    def __init__(self, name: str, calls: Sequence[Call]) -> None:
        self._name, self._calls = name, calls
        self._writers = {step[2]: call for call in calls for step in call.value if step[0] == "append"}
        self._lists = {step[2]: step[1] for call in calls for step in call.value if step[0] == "append"}
        self._reads = [
            (call, step[1], step[2])
            for call in calls
            if call.type == "ok"
            for step in call.result
            if step[0] == "r"
        ]
        self._longest: dict[str, list[Any]] = {}
        for _, name, values in self._reads:
            if len(values) >= len(self._longest.get(name, ())):
                self._longest[name] = values

    def problems(self) -> Iterator[Problem]:
        """Yield the first problem, if any. Reads are checked first, because the cycle check trusts them."""
        checks = self._wrong_reads(), self._internal_reads(), self._lost_appends(), self._cycles()
        yield from islice(chain(*checks), 1)

    def _wrong_reads(self) -> Iterator[Problem]:
        for name, values in self._longest.items():
            if len(set(values)) < len(values):
                yield self._problem(f"{name} contains a duplicate: {values}")
        for call, name, values in self._reads:
            if values != self._longest[name][: len(values)]:
                yield self._problem(f"incompatible reads of {name}: {values} and {self._longest[name]}", call)
            for value in values:
                writer = self._writers.get(value)
                if writer is None or writer.type == "fail" or self._lists[value] != name:
                    yield self._problem(f"{name} contains {value}, which was never appended to it", call)
            for _, run in groupby(values, key=lambda value: id(self._writers[value])):
                seen = [*run]
                writer = self._writers[seen[0]]
                if writer is not call and seen != (appended := _appends(writer.value, name)):
                    text = f"{name} shows {seen} of a transaction that appended {appended}"
                    yield self._problem(text, writer, call)

    def _internal_reads(self) -> Iterator[Problem]:
        """Check that a read ends with its transaction's earlier appends, and lacks the later appends."""
        for call in (call for call in self._calls if call.type == "ok"):
            for place, (f, name, values) in enumerate(call.result):
                if f == "r":
                    earlier = _appends(call.result[:place], name)
                    if values != [one for one in values if self._writers[one] is not call] + earlier:
                        text = f"a transaction appended {earlier} to {name}, and then read {values}"
                        yield self._problem(text, call)

    def _lost_appends(self) -> Iterator[Problem]:
        """Yield a problem for each acknowledged append that a later transaction did not see."""
        for value, writer in self._writers.items():
            for call, name, values in self._reads:
                is_later = writer.returned_at is not None and call.called_at > writer.returned_at
                appended = ["append", name, value] in writer.value
                if writer.type == "ok" and is_later and appended and value not in values:
                    text = f"lost append: {value} was acknowledged, but a later read of {name} misses it"
                    yield Problem(what=self._name, text=text, calls=[writer, call], lost=writer)

    def _cycles(self) -> Iterator[Problem]:
        order: TopologicalSorter[int] = TopologicalSorter()
        for earlier, later in (*self._data_dependencies(), *self._realtime_dependencies()):
            if earlier is not later:
                order.add(id(later), id(earlier))
        try:
            order.prepare()
        except CycleError as error:
            calls_by_id = {id(call): call for call in self._calls}
            cycle = [calls_by_id[one] for one in error.args[1][1:]]
            text = "dependency cycle, in which each transaction must precede the next:\n" + "\n".join(
                map(str, cycle)
            )
            yield self._problem(text, *cycle)

    def _data_dependencies(self) -> Iterator[tuple[Call, Call]]:
        """Yield the write-write, write-read and read-write dependencies as (earlier, later) pairs."""
        for values in self._longest.values():
            writers = [self._writers[value] for value in values]
            yield from pairwise(writers)
        for call, name, values in self._reads:
            # A transaction also reads its own appends; `_cycles` skips those self-edges.
            if values:
                yield self._writers[values[-1]], call
            following = self._longest[name][len(values) : len(values) + 1]
            if following:
                yield call, self._writers[following[0]]
        # One visible append proves that its transaction committed, even if the outcome was unknown. An append
        # of that transaction that no read shows must then follow every read of its list.
        visible = set(chain(*self._longest.values()))
        committed = {id(self._writers[value]) for value in visible}
        for value, writer in self._writers.items():
            if value not in visible and id(writer) in committed:
                yield from ((call, writer) for call, name, _ in self._reads if name == self._lists[value])

    def _realtime_dependencies(self) -> Iterator[tuple[Call, Call]]:
        """Yield enough (earlier, later) pairs that their transitive closure is the real-time order."""
        calls = [call for call in self._calls if call.type != "fail"]
        events = [(call.called_at, 0, number) for number, call in enumerate(calls)]
        events += [
            (call.returned_at, 1, number) for number, call in enumerate(calls) if call.returned_at is not None
        ]
        newest: set[int] = set()
        before: dict[int, set[int]] = {}
        for _, is_end, number in sorted(events):
            if is_end:
                newest = (newest - before[number]) | {number}
            else:
                before[number] = set(newest)
                yield from ((calls[earlier], calls[number]) for earlier in newest)

    def _problem(self, text: str, *calls: Call) -> Problem:
        return Problem(what=self._name, text=text, calls=[*calls])


WORKLOAD: Final = Lists()
