"""Rate limit operations.

A rate limit is a token bucket that holds `limit` permits and refills evenly: a limit of 5 per 10 s gains one
permit every 2 s. Calls that find too few permits wait, and are served in log order.

The `limit` and `per_ms` of the latest call take effect immediately, also for waiting calls. Permits that were
already taken count as the same number of permits under the new limit. Those beyond the new limit are repaid
first, at the faster of the two rates; before cluster version 4 they are forgotten.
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
    """Wait for `cost` permits and take them. A wait that ends early takes nothing.

    Returns the cluster time, in microseconds, at which the bucket will be full again. Fails with HELD and the
    required wait in milliseconds if that exceeds `wait_ms_max`.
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
            raise ValueError("cost must not exceed limit, or the call could never succeed")

    def undo(self, sequence: int, result: int) -> Operation[Any]:
        return GiveBack(self.name, self.cost, result)


class GiveBack(WriteOperation[None], tag=209):
    """Return unused permits to the bucket, unless they have already been refilled."""

    label: ClassVar[str] = "limit_give_back"
    needs: ClassVar[Needs] = Needs.WRITE
    gives_back: ClassVar[bool] = True
    since: ClassVar[int] = 3
    name: Name
    cost: Permits
    taken_until_us: Counter  # the result of `limit_take`


class Until(ReadOperation[int], tag=210):
    """Return how many milliseconds a call made now would wait for its permits."""

    label: ClassVar[str] = "limit_until"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 3
    name: Name
    limit: Permits
    per_ms: Period
    cost: Permits
