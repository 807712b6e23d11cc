"""Reference model of the serving budget.

The model does not count the budget. The machine decides which waits a batch serves, and the model checks that
clients cannot tell, except by the delay.

Checked invariants:
  1. Only a batch that says so leaves a wait unserved.
  2. A deferred wait is next in its wait queue when it is served, or gets the result from when it was woken.
  3. No command gets a negative result, or removes items, while a waiter on its object could be served.
  4. Only a wait with many fencing tokens has their check postponed. It then stays in its wait queue.
"""

from collections.abc import Container
from typing import TYPE_CHECKING, Any, Final

from raftcoord.machine import Applied
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.store.operations import Commit, UseReserve
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.sessions import Cancel
from raftcoord.testing.world.violation import Violation
from simulator.model.limits import names_in

if TYPE_CHECKING:
    from simulator.model.store import Model, OperationResult, Wait

_REMOVES_ITEMS: Final = (queue.Clear, queue.Move, queue.CancelItem, queue.Reschedule, queue.Close)
# The least that a postponed wait has, of either.
_POSTPONED_RANGES_MIN: Final = 10
_POSTPONED_TOKENS_MIN: Final = 100


class Deferral:
    """What the machine has deferred.

    Attributes:
        is_active: whether the current batch leaves waits to the next batch.
        woken: the waits that have left their wait queue, with their undelivered results.
        postponed: (session, sequence) of the waits whose tokens the current batch has no budget to check.
    """

    def __init__(self, model: Model) -> None:
        self._model = model
        self.is_active = False
        self.woken: dict[Wait, OperationResult] = {}
        self.postponed: Container[tuple[int, int]] = ()
        self._codes: dict[tuple[int, int], int] = {}  # of the waits that the current batch completes

    def begin_batch(self, applied: Applied) -> None:
        """Complete the deferred waits that the machine has served first in this batch."""
        model = self._model
        self.is_active = applied.is_deferring
        self._codes = {(each.session, each.sequence): each.code for each in applied.completed}
        for session, sequence, _, _ in applied.completed[: applied.resumed_count]:
            wait = model.wait_of(session, sequence)
            if wait is not None and wait in self.woken:
                model.deliver(wait, self.take_result(wait))
            elif wait is None or not model.serve(wait):
                raise Violation("first in, first out", f"session {session} sequence {sequence} is not next")
        if self.woken and not self.is_active:
            raise Violation("machine", f"woken waits were forgotten: {list(self.woken)}")

    def take_result(self, wait: Wait) -> OperationResult:
        """Remove a woken wait and return its result."""
        result, model = self.woken.pop(wait), self._model
        is_sent = (wait.session, wait.sequence) in model.sent_to_read and model.is_read_only(wait.session)
        return (Code.READ_AGAIN, None) if is_sent else result

    def defers_result(self, wait: Wait) -> bool:
        """Whether this batch does not complete the wait."""
        return self.is_active and (wait.session, wait.sequence) not in self._codes

    def defers_grant(self, wait: Wait) -> bool:
        """Whether the wait stays in its wait queue during this batch, unless its object is deleted."""
        if (wait.session, wait.sequence) in self.postponed:
            if (
                len(wait.ranges) < _POSTPONED_RANGES_MIN
                and sum(map(len, wait.ranges)) < _POSTPONED_TOKENS_MIN
            ):
                raise Violation("machine", f"the token check of {wait} was postponed, although it is cheap")
            return True
        code = self._codes.get((wait.session, wait.sequence), Code.CLOSED)
        return self.is_active and code == Code.CLOSED and self._may_defer_grant(wait)

    def _may_defer_grant(self, wait: Wait) -> bool:
        if wait.kind == "semaphore":
            semaphores: Any = self._model.kinds[wait.kind]
            return bool(semaphores.table[wait.name].is_configured)
        return wait.kind in ("queue", "lock")

    def check_result(self, session: int, operation: Operation[Any], actual: tuple[int, Any]) -> None:
        """Check invariant 3, before the model applies a new command."""
        model, (code, payload) = self._model, actual
        is_negative = code in (Code.EMPTY, Code.FULL, Code.HELD) or payload == []
        if isinstance(operation, UseReserve):
            operation = operation.write
        if isinstance(operation, Commit) and is_negative:
            operation = operation.changes[payload[0] - len(operation.conditions)]
        if isinstance(operation, Cancel) and (target := model.wait_of(session, operation.target)):
            # A woken wait gets the result from when it was woken, even if its object exists again.
            operation, is_negative = target.operation, target not in self.woken
        if not (is_negative or (code == Code.OK and isinstance(operation, _REMOVES_ITEMS))):
            return
        for wait in model.waits:
            is_same_kind = operation.label.startswith(wait.kind)
            if is_same_kind and set(model.kinds[wait.kind].offers(wait)) & set(names_in(operation)):
                raise Violation("first in, first out", f"{operation} got {actual} before {wait} was served")
