"""The operations of a rate limit.

Up to the whole limit may be taken at once. What is taken flows off evenly: of a limit of 5 in 10 s, one turn
in 2 s. Calls that find too little room wait in line, and get their turns in the order of the log.

The options of the newest call count at once, also for the calls that wait. What was taken before counts as so
many turns of the new limit.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, TypeAlias

from msgspec import Meta

from raftcoord.objects.variable.operations import LIMIT_MAX
from raftcoord.protocol.operation import (
    TTL_MS_MAX,
    Counter,
    Duration,
    Name,
    Needs,
    Operation,
    ReadOperation,
    WaitOperation,
    WriteOperation,
)

Permits: TypeAlias = Annotated[int, Meta(ge=1, le=LIMIT_MAX)]
Period: TypeAlias = Annotated[int, Meta(ge=1, le=TTL_MS_MAX)]  # milliseconds


class Take(WaitOperation[int], tag=208):
    """Take turns of a limit once it is their turn. HELD, with the milliseconds, if that is too late.

    Answers with the time of the cluster, in microseconds, at which all that is taken by then will have flowed
    off. A call that ends without its turn takes nothing.
    """

    label: ClassVar[str] = "limit_take"
    needs: ClassVar[Needs] = Needs.WRITE
    grants: ClassVar[bool] = True
    since: ClassVar[int] = 3
    name: Name
    limit: Permits
    per_ms: Period
    cost: Permits
    wait_ms_max: Duration

    def __post_init__(self) -> None:
        if self.cost > self.limit:
            raise ValueError("the cost is above the limit: no turn would ever come")

    def undo(self, sequence: int, result: int) -> Operation[Any]:
        return GiveBack(self.name, self.cost, result)


class GiveBack(WriteOperation[None], tag=209):
    """Give back turns that were taken and not used, as far as they have not flowed off yet."""

    label: ClassVar[str] = "limit_give_back"
    needs: ClassVar[Needs] = Needs.WRITE
    gives_back: ClassVar[bool] = True
    since: ClassVar[int] = 3
    name: Name
    cost: Permits
    taken_until_us: Counter  # the answer of `limit_take`


class Until(ReadOperation[int], tag=210):
    """Return in how many milliseconds a call would have its turn, if it came now."""

    label: ClassVar[str] = "limit_until"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 3
    name: Name
    limit: Permits
    per_ms: Period
    cost: Permits
