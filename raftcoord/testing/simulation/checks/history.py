"""What the callers saw, judged without a look inside: the last word on linearizability.

What is special about one kind of object is in its file in `kinds/`.

Invariants of what is checked:
  1. The histories that a kind yields are linearizable.
  2. A call is refused only when somebody closed or deleted what it was about.
  3. What must hold of all that is held: see `mutual_exclusion.py`.
"""

from __future__ import annotations

from typing import Final

from raftcoord.protocol.errors import Rejected, ValueTooLarge
from raftcoord.protocol.operation import RESULT_BYTES_MAX
from raftcoord.testing.linearizability import Verdict, check
from raftcoord.testing.simulation.checks.mutual_exclusion import check_holds
from raftcoord.testing.simulation.kinds import KINDS
from raftcoord.testing.simulation.model import limits
from raftcoord.testing.simulation.model.store import Model
from raftcoord.testing.simulation.records import Record
from raftcoord.testing.world.violation import Violation

STEPS_MAX: Final = 20_000  # of one search; undecided beyond that, which few histories are

_CLOSED_BY: Final = {error: call for kind in KINDS for error, call in kind.refusals.items()}
_GRANTS: Final = {call: grant for kind in KINDS for call, grant in kind.grants.items()}


def check_histories(records: list[Record], model: Model, fair_clocks: bool = False) -> None:
    """Judge all calls of a run.

    Args:
        model: what is left at its end.
        fair_clocks: see `Settings`.

    Raises:
        Violation: it cannot have been so.
    """
    _check_refusals(records)
    check_holds(records, _GRANTS)
    for kind in KINDS:
        for what, order, operations in kind.check(records, model, fair_clocks):
            result = check(order, operations, steps_max=STEPS_MAX)
            if result.verdict is Verdict.NOT_LINEARIZABLE:
                raise Violation("linearizable", f"{what}: {result.explain()}")


def _check_refusals(records: list[Record]) -> None:
    closes = {(record.kind, record.name) for record in records}
    for record in records:
        if not isinstance(record.result, Rejected):
            continue
        if isinstance(record.result, ValueTooLarge) and limits.GET_BYTES_MAX < RESULT_BYTES_MAX:
            continue  # only then can "all items" be too much for one answer
        names = record.argument if record.kind == "claim_many" else [record.name]
        if not any((_CLOSED_BY.get(type(record.result)), name) in closes for name in names):
            raise Violation("no call is refused without reason", f"{record}")
