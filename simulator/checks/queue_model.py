"""A queue model for the `linearizability` checker that looks ahead in the history.

The order of two concurrent puts becomes visible only when their items are taken. If the search had to choose
the order when it linearizes the puts, every such pair would double the number of states, and a queue of
thirty items would be infeasible. This model is therefore given the history, and leaves the order open until
it is observed.

Like `raftcoord.testing.models`, this module must not use the state machine's code. The conventions
there for inputs, values and unknown outcomes also apply.

Invariants:
  1. A queue is a sequence of groups. Every item in a group precedes all items in later groups.
  2. A put joins the last group while that group is open. A response that reveals the queue's size closes the
     group, so that later puts are ordered after it.
  3. An item may leave the first group unless another item in it was put strictly earlier in real time.
     Because operations are intervals, every order of removal then matches some linearization of the puts.
  4. A take with an unknown outcome never removes an item that other responses require.
  5. Without the history, each put is its own group, in linearization order. With the history, the model
     accepts the same histories and, rarely, more: it does not track which put added which of several equal
     items, and it may swap two concurrent puts even though the size limit left room for only one. It never
     accepts fewer.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import Any, NamedTuple, TypeAlias

from raftcoord.testing.linearizability import DEFAULT_STEPS, UNKNOWN, Operation, Result, check

Loan: TypeAlias = int | str
Values: TypeAlias = tuple[Any, ...]
_Batch: TypeAlias = tuple[int, Values]
_Groups: TypeAlias = tuple[tuple[_Batch, ...], ...]

_ALONE = -1  # replaces the number of a put that forms its own group


@dataclass(frozen=True, slots=True)
class Put:
    """`put(value)`; any output other than UNKNOWN means success. Waits while the queue is full.

    Items that a waiting batch `get` will receive do not count towards the size limit.
    """

    value: Any


@dataclass(frozen=True, slots=True)
class PutMany:
    """`put_many(values)`: adds all values atomically and contiguously."""

    values: Values


@dataclass(frozen=True, slots=True)
class Take:
    """`get()` -> value; waits while the queue is empty.

    Set `loan` if the outcome is unknown because the client crashed or timed out. `Return` refers to the take
    by that name.
    """

    loan: Loan | None = None


@dataclass(frozen=True, slots=True)
class TakeBatch:
    """`get(batch=count)` -> list; waits for `count` items. `loan` is as in `Take`."""

    count: int
    loan: Loan | None = None


@dataclass(frozen=True, slots=True)
class Drain:
    """`get(batch=True)` -> all available items. `loan` is as in `Take`.

    This is atomic only if the items fit in one response, so workloads must keep their queues short.
    """

    loan: Loan | None = None


@dataclass(frozen=True, slots=True)
class Size:
    """`qsize()` -> int."""


@dataclass(frozen=True, slots=True)
class GiveBack:
    """Items are requeued at the head, because their client received them but crashed before confirming.

    Usually recorded with an unknown outcome, and called when the client received the items. Record one per
    take, because items that several clients lose together are requeued in the order in which they were taken.
    """

    values: Values


@dataclass(frozen=True, slots=True)
class Return:
    """Requeues at the head any items that an unknown take removed. Its own outcome is usually unknown too."""

    loan: Loan


class QueueState(NamedTuple):
    """The state of a queue.

    Attributes:
        groups: the groups in queue order. Each consists of `(put number, values)` pairs.
        is_open: whether another put may join the last group; False if there is no group.
        loans: the items that each named take with an unknown outcome removed, in order.
        is_over: whether the last put exceeded the size limit, so that a batch take must come next.
    """

    groups: _Groups = ()
    is_open: bool = False
    loans: tuple[tuple[Loan, _Groups], ...] = ()
    is_over: bool = False

    def __repr__(self) -> str:
        loans = "".join(f" loan {loan!r}: {_text(groups)}" for loan, groups in self.loans)
        return f"<queue {_text(self.groups)}{loans}>"

    @property
    def size(self) -> int:
        return sum(len(values) for group in self.groups for _, values in group)


def _text(groups: _Groups) -> str:
    """Format the items. Braces enclose items whose order is still open."""
    texts = []
    for group in groups:
        items = ", ".join(repr(value) for _, values in group for value in values)
        texts.append(items if len(group) == 1 else f"{{{items}}}")
    return f"[{', '.join(texts)}]"


class QueueModel:
    """The model of a `Queue` whose items are taken with `get`, in FIFO order.

    It knows no priorities, delays or groups. These change the order, so the model would reject a correct
    history of a queue that uses them.

    Args:
        history: the history to be checked. Without it, long histories are infeasible.
        maxsize: the size limit, or 0 for none. Requeued items may exceed it.
        has_batches: whether batch gets may have timed out without appearing in the history.
    """

    def __init__(
        self, history: Iterable[Operation] = (), *, maxsize: int = 0, has_batches: bool = False
    ) -> None:
        self._maxsize = maxsize
        self._numbers: dict[Values, int] = {}
        self._calls: list[float] = []
        self._returns: list[float] = []
        # While a batch waits for more items, the existing ones are reserved for it. An empty drain then
        # proves nothing, and a put may exceed the size limit to complete the batch.
        self._has_batches = has_batches
        # For each value: how often it may enter the queue, minus how often it was certainly taken.
        self._spare: Counter[Any] = Counter()
        self._returned_loans: set[Loan] = set()
        self._has_history = False
        for operation in history:
            self._has_history = True
            self._record(operation)
        self._steps: Mapping[type, Callable[[QueueState, Any, Any], Iterable[QueueState]]] = {
            Put: self._put,
            PutMany: self._put,
            Take: self._take,
            TakeBatch: self._take_batch,
            Drain: self._drain,
            Size: self._size,
            GiveBack: self._give_back,
            Return: self._return,
        }

    def _record(self, operation: Operation) -> None:
        match operation.input:
            case Put() | PutMany():
                self._record_put(operation, _values_of(operation.input))
            case GiveBack(values):
                self._spare.update(values)
            case Return(loan):
                self._returned_loans.add(loan)
            case TakeBatch():
                self._has_batches = True
        self._spare.subtract(_taken_values(operation))

    def _record_put(self, operation: Operation, values: Values) -> None:
        self._spare.update(values)
        number = self._numbers.setdefault(values, len(self._numbers))
        if number == len(self._calls):
            self._calls.append(operation.call_at)
            self._returns.append(operation.return_at)
        else:  # puts of equal values are indistinguishable, so merge their intervals
            self._calls[number] = min(self._calls[number], operation.call_at)
            self._returns[number] = max(self._returns[number], operation.return_at)

    def initial(self) -> QueueState:
        return QueueState()

    def step(self, state: QueueState, operation_input: Any, output: Any) -> Iterable[Hashable]:
        states = self._steps[type(operation_input)](state, operation_input, output)
        if not state.is_over:
            return states
        is_batch = isinstance(operation_input, TakeBatch)
        return [after for after in states if is_batch and after.size <= self._maxsize]

    def _put(self, state: QueueState, call: Put | PutMany, output: Any) -> Iterable[QueueState]:
        values = _values_of(call)
        is_over = 0 < self._maxsize < state.size + len(values)
        if is_over and (len(values) > self._maxsize or not self._has_batches):
            return ()
        if not values:
            return (state,)
        number = self._numbers.get(values, _ALONE)
        groups, batch = state.groups, (number, values)
        if state.is_open and number != _ALONE:
            # Sort the group, so that the state does not depend on the linearization order.
            groups = (*groups[:-1], tuple(sorted((*groups[-1], batch), key=_number)))
        else:
            groups = (*groups, (batch,))
        return (QueueState(groups, number != _ALONE, state.loans, is_over),)

    def _heads(self, state: QueueState) -> Iterator[tuple[Any, QueueState]]:
        """Yield each item that may be first (invariant 3), with the queue that remains without it."""
        if not state.groups:
            return
        first, later = state.groups[0], state.groups[1:]
        for index, (number, values) in enumerate(first):
            others = first[:index] + first[index + 1 :]
            if any(self._returns[other] < self._calls[number] for other, _ in others):
                continue
            groups = (others, *later) if others else later
            is_open = state.is_open and bool(groups)
            if len(values) > 1:
                groups = (((number, values[1:]),), *groups)
            yield values[0], QueueState(groups, is_open, state.loans)

    def _without(self, state: QueueState, expected: Iterable[Any]) -> list[QueueState]:
        """Return the possible states after taking exactly the items `expected`, in order."""
        states = [state]
        for value in expected:
            states = [rest for before in states for head, rest in self._heads(before) if head == value]
        return states

    def _may_vanish(self, value: Any) -> bool:
        return not self._has_history or self._spare[value] > 0

    def _loan_of(self, call: Take | TakeBatch | Drain) -> Loan | None:
        """Return the name under which the taken items may be requeued, or None if they never are."""
        return call.loan if not self._has_history or call.loan in self._returned_loans else None

    def _without_any(self, state: QueueState, count: int, loan: Loan | None) -> Iterable[QueueState]:
        """Return the possible states after taking `count` unknown items."""
        states: dict[tuple[QueueState, Values], None] = {(state, ()): None}
        for _ in range(count):
            states = {
                (rest, taken if loan is None else (*taken, head)): None
                for before, taken in states
                for head, rest in self._heads(before)
                if loan is not None or self._may_vanish(head)
            }
        for rest, taken in states:
            yield rest if loan is None else _with_loan(rest, loan, (((_ALONE, taken),),))

    def _take(self, state: QueueState, call: Take, output: Any) -> Iterable[QueueState]:
        if output is UNKNOWN:
            return self._without_any(state, 1, self._loan_of(call))
        return self._without(state, (output,))

    def _take_batch(self, state: QueueState, call: TakeBatch, output: Any) -> Iterable[QueueState]:
        if output is UNKNOWN:
            return self._without_any(state, call.count, self._loan_of(call))
        return self._without(state, output) if len(output) == call.count else ()

    def _drain(self, state: QueueState, call: Drain, output: Any) -> Iterable[QueueState]:
        if output is UNKNOWN:
            return self._without_all(state, self._loan_of(call))
        if not output and self._has_batches:
            return (state,)
        return [rest for rest in self._without(state, output) if not rest.groups]

    def _without_all(self, state: QueueState, loan: Loan | None) -> Iterable[QueueState]:
        rest = QueueState((), False, state.loans)
        if loan is not None:
            return (_with_loan(rest, loan, state.groups),)
        vanish = all(
            self._may_vanish(value) for group in state.groups for _, values in group for value in values
        )
        return (rest,) if vanish else ()

    def _size(self, state: QueueState, call: Size, output: Any) -> Iterable[QueueState]:
        if output is UNKNOWN:
            return (state,)
        return (state._replace(is_open=False),) if output == state.size else ()

    def _give_back(self, state: QueueState, call: GiveBack, output: Any) -> Iterable[QueueState]:
        return (_with_head(state, (((_ALONE, call.values),),) if call.values else ()),)

    def _return(self, state: QueueState, call: Return, output: Any) -> Iterable[QueueState]:
        for loan, groups in state.loans:
            if loan == call.loan:
                kept = tuple(lent for lent in state.loans if lent[0] != call.loan)
                return (_with_head(state, groups)._replace(loans=kept),)
        return (state,)


def check_queue(history: Iterable[Operation], *, maxsize: int = 0, steps_max: int = DEFAULT_STEPS) -> Result:
    """Check whether the history of one queue is linearizable, using all of this module's optimizations."""
    operations = resolve_unknown_puts(history)
    return check(QueueModel(operations, maxsize=maxsize), operations, steps_max=steps_max)


def resolve_unknown_puts(history: Iterable[Operation]) -> list[Operation]:
    """Resolve puts with unknown outcomes from other clients' responses, without changing the verdict.

    If an item was put only once and a client received it, the put took effect by that time. If no client
    received any of a put's items, the put is dropped: a linearization stays valid without it and without the
    unknown takes that removed its items. Puts are not dropped if the history has size queries or batch takes,
    which may depend on them.
    """
    operations = list(history)
    puts = Counter[Any]()
    taken_by: dict[Any, float] = {}
    for operation in operations:
        if isinstance(operation.input, Put | PutMany):
            puts.update(_values_of(operation.input))
        for value in _taken_values(operation):
            taken_by[value] = min(operation.return_at, taken_by.get(value, operation.return_at))
    for operation in operations:
        if isinstance(operation.input, GiveBack):  # a requeue that may precede the first take counts as a put
            puts.update(
                value for value in operation.input.values if operation.call_at <= taken_by.get(value, inf)
            )
    are_counted = any(isinstance(operation.input, Size | TakeBatch) for operation in operations)
    kept: list[Operation] = []
    for operation in operations:
        if isinstance(operation.input, Put | PutMany) and operation.output is UNKNOWN:
            values = _values_of(operation.input)
            if not (are_counted or taken_by.keys() & set(values)):
                continue
            known = [taken_by[value] for value in values if value in taken_by and puts[value] == 1]
            if known and min(known) >= operation.call_at:
                kept.append(replace(operation, return_at=min(known), output=None))
                continue
        kept.append(operation)
    return kept


def _taken_values(operation: Operation) -> Values:
    """Return the values that an operation is known to have removed."""
    if operation.output is UNKNOWN:
        return ()
    match operation.input:
        case Take():
            return (operation.output,)
        case TakeBatch() | Drain():
            return tuple(operation.output)
    return ()


def _values_of(call: Put | PutMany) -> Values:
    return call.values if isinstance(call, PutMany) else (call.value,)


def _number(batch: _Batch) -> int:
    return batch[0]


def _with_loan(state: QueueState, loan: Loan, groups: _Groups) -> QueueState:
    return state._replace(loans=(*state.loans, (loan, groups)))


def _with_head(state: QueueState, groups: _Groups) -> QueueState:
    return QueueState(groups + state.groups, state.is_open, state.loans)
