"""Black-box checks on the clients' history, including linearizability.

Checks that are specific to one kind of object are in its module in `kinds/`.

Checked invariants:
  1. The histories that each kind yields are linearizable.
  2. A call is rejected only if a client closed or deleted its object.
  3. Grants respect mutual exclusion: see `mutual_exclusion.py`.
"""

from typing import Final

from raftcoord.protocol.errors import Rejected, ValueTooLarge
from raftcoord.protocol.operation import RESULT_BYTES_MAX
from raftcoord.testing.linearizability import Verdict, check
from raftcoord.testing.world.violation import Violation
from simulator.checks.mutual_exclusion import check_holds
from simulator.kinds import KINDS
from simulator.model import limits
from simulator.model.store import Model
from simulator.records import Record

STEPS_MAX: Final = 20_000  # per linearizability search; the rare longer searches stay undecided

_CLOSED_BY: Final = {error: call for kind in KINDS for error, call in kind.refusals.items()}
_GRANTS: Final = {call: grant for kind in KINDS for call, grant in kind.grants.items()}


def check_histories(records: list[Record], model: Model, fair_clocks: bool = False) -> int:
    """Check the complete history of a run, and return the number of searches that stayed undecided.

    Args:
        model: the reference model at the end of the run.
        fair_clocks: see `Settings`.

    Raises:
        Violation: no correct store could have produced this history.
    """
    _check_refusals(records)
    check_holds(records, _GRANTS)
    undecided = 0
    for kind in KINDS:
        for what, order, operations in kind.check(records, model, fair_clocks):
            result = check(order, operations, steps_max=STEPS_MAX)
            if result.verdict is Verdict.NOT_LINEARIZABLE:
                raise Violation("linearizable", f"{what}: {result.explain()}")
            undecided += result.verdict is not Verdict.LINEARIZABLE
    return undecided


def _check_refusals(records: list[Record]) -> None:
    closes = {(record.kind, record.name) for record in records}
    for record in records:
        if not isinstance(record.result, Rejected):
            continue
        if isinstance(record.result, ValueTooLarge) and limits.GET_BYTES_MAX < RESULT_BYTES_MAX:
            continue  # with the limit lowered, a batch of items may not fit into one response
        names = record.argument if record.kind == "claim_many" else [record.name]
        if not any((_CLOSED_BY.get(type(record.result)), name) in closes for name in names):
            raise Violation("no call is refused without reason", f"{record}")
