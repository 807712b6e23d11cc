"""A noisy neighbor: one more application keeps a thousand costly calls in flight (guarantee P16)."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final

from benchmarks.harness.noise import LOADS, noise
from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, InvariantViolated, NoEffect
from jepsen_tests.settings import RAFTCOORD
from raftcoord import aio
from raftcoord.protocol.errors import RaftcoordError

SESSION_TTL_S: Final = 2.0  # shorter than the fault


async def _term(cluster: Cluster) -> int:
    return max((int(status["term"]) for status in (await cluster.statuses()).values()), default=0)


@contextlib.asynccontextmanager
async def _undisturbed(cluster: Cluster) -> AsyncIterator[None]:
    """Require that the leader stays, and that a lock stays held, during the block."""
    async with aio.Client(cluster.address, session_ttl=SESSION_TTL_S, set_as_default=False) as client:
        lock = aio.Lock("quiet", client=client)
        await lock.acquire()
        before = await _term(cluster)
        yield
        if (after := await _term(cluster)) != before:
            raise InvariantViolated(f"a noisy application caused an election: term {before}, then {after}")
        try:
            await lock.release()
        except RaftcoordError as error:
            raise InvariantViolated(f"a noisy application cost another its lock: {error}") from None


def _flood(load: str) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        is_alone = context.client_pool.settings.nemesis == ("noise",)  # other faults do cause elections
        async with (
            _undisturbed(context.cluster) if is_alone else contextlib.nullcontext(),
            noise(RAFTCOORD, context.cluster.address, load) as progress,
        ):
            await asyncio.sleep(context.duration_s)
        if is_alone and not progress.calls:
            raise NoEffect("the noisy application completed no call")
        return f"{progress.calls:,} calls"

    return inject


FAMILY: Final = FaultFamily(
    description="another application keeps a thousand costly calls in flight",
    faults={load: _flood(load) for load in LOADS},
    seconds=(3.0, 5.0),
    heals_within_s=2.0,
)
