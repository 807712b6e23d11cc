"""The types with which each module in `kinds/` declares its model, workload and history check."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from raftcoord.protocol.errors import Rejected
from simulator.caller import Work
from simulator.checks.mutual_exclusion import Grant
from simulator.model.store import Model, ObjectKind
from simulator.records import History, Record

HOLDS_MS: Final = (0, 5, 30, 150, 800, 2000)

Check: TypeAlias = Callable[[list[Record], Model, bool], Iterable[History]]


@dataclass(frozen=True, slots=True)
class Call:
    """A workload operation.

    Attributes:
        name: the `Step.kind` that selects it in a scenario.
        weight: its frequency relative to other calls.
        waits: whether it blocks on other clients, and so needs a timeout.
        cancelled: whether its caller may cancel it; None means the same as `waits`.
        hold_ms: the values from which `Step.hold_ms` is drawn.
        closes: whether it destroys an object, or permanently changes its rules. That weakens the checks, so
            fewer seeds include it.
    """

    name: str
    weight: int
    work: Work
    waits: bool = False
    cancelled: bool | None = None
    hold_ms: tuple[int, ...] = ()
    closes: bool = False

    @property
    def is_cancellable(self) -> bool:
        """Whether the caller may cancel this call."""
        return self.waits if self.cancelled is None else self.cancelled


@dataclass(frozen=True, slots=True)
class Theme:
    """A group of calls on the same objects, which a seed enables or disables together.

    Attributes:
        names: the object names. A name may encode options of the object, as "bounded3" does.
        changes, reads: the names of calls that modify and observe the objects; may be from other themes.
        is_basic: whether every seed enables the theme. Each other theme is in about a third of the seeds.
        overlaps: whether the names share parts, so that a seed needs several names to cause contention.
    """

    name: str
    names: tuple[str, ...]
    calls: tuple[Call, ...]
    changes: tuple[str, ...]
    reads: tuple[str, ...]
    is_basic: bool = False
    overlaps: bool = False


@dataclass(frozen=True, slots=True)
class Kind:
    """The simulation's support for one kind of object, or for several related kinds.

    Attributes:
        models: its parts of the reference model.
        check: the history check. It takes all call records, the final model and `fair_clocks`. It may raise
            `Violation`, and returns the histories to check for linearizability.
        grants: the calls that acquire an exclusive resource, by `Record.kind`.
        refusals: errors that only another call can cause, with the `Record.kind` of that call.
    """

    models: tuple[type[ObjectKind], ...]
    themes: tuple[Theme, ...]
    check: Check = lambda records, model, fair_clocks: ()
    grants: Mapping[str, Grant] = field(default_factory=dict)
    refusals: Mapping[type[Rejected], str] = field(default_factory=dict)
