"""What the simulation knows of a kind of object: each file in `kinds/` says it of its own."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from raftcoord.protocol.errors import Rejected
from raftcoord.testing.simulation.caller import Work
from raftcoord.testing.simulation.checks.mutual_exclusion import Grant
from raftcoord.testing.simulation.model.store import Model, ObjectKind
from raftcoord.testing.simulation.records import History, Record

HOLDS_MS: Final = (0, 5, 30, 150, 800, 2000)

Check: TypeAlias = Callable[[list[Record], Model, bool], Iterable[History]]


@dataclass(frozen=True, slots=True)
class Call:
    """Something that clients do.

    Attributes:
        name: of its steps in scenarios.
        weight: how often it is made, compared with the others.
        waits: for what others do, so that it needs a timeout.
        cancelled: whether its caller may give up; None: if it waits.
        hold_ms: for how long something is held or lasts; one of these is the step's `hold_ms`.
        closes: it ends an object, after which less can be checked; fewer seeds have it.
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
        """Whether its caller may give up."""
        return self.waits if self.cancelled is None else self.cancelled


@dataclass(frozen=True, slots=True)
class Theme:
    """Calls on the same objects, which a seed makes or leaves out together.

    Attributes:
        names: of the objects; the handles of a kind may read in them what is special about an object.
        changes, reads: names of calls that change something, and of calls that see it, also of other themes.
        is_basic: each seed makes some of its calls. Other themes are in about a third of the seeds each.
        overlaps: the names have parts in common, so that a seed needs several of them.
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
    """One kind of object, or several that belong together.

    Attributes:
        models: its part of the model.
        check: judges what callers saw. It takes all calls of a run, the model at its end, and whether clocks
            were fair; it raises Violation, and returns the histories for which an order is to be searched.
        grants: calls that take something which others then cannot have, by the `kind` of their records.
        refusals: errors that only another call can be the reason of, with the `kind` of its records.
    """

    models: tuple[type[ObjectKind], ...]
    themes: tuple[Theme, ...]
    check: Check = lambda records, model, fair_clocks: ()
    grants: Mapping[str, Grant] = field(default_factory=dict)
    refusals: Mapping[type[Rejected], str] = field(default_factory=dict)
