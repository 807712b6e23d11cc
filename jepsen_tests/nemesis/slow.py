"""Slow links: low bandwidth, latency and jitter."""

import asyncio
from contextlib import ExitStack
from typing import Final

from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, NoEffect

THROTTLED_KBIT_PER_S: Final = 64
DELAY_MS: Final = 60
JITTER_MS: Final = 30


def _throttle(first: int) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        network = context.cluster.network
        assert network is not None
        victim = (await context.cluster.leader_first(context.rng))[first]
        network.limit_bandwidth(victim.name, THROTTLED_KBIT_PER_S)
        try:
            await asyncio.sleep(context.duration_s)
        finally:
            held_up = network.unlimit_bandwidth(victim.name)
        text = f"{victim.name} limited to {THROTTLED_KBIT_PER_S} kbit/s: {held_up} packets delayed or dropped"
        if not held_up:
            raise NoEffect(text)
        return text

    return inject


def _delay(first: int, count: int) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        network = context.cluster.network
        assert network is not None
        victims = await context.victims(first, count)
        with ExitStack() as healing:
            for victim in victims:
                healing.callback(network.delay(victim.name, DELAY_MS, JITTER_MS))
            for victim in victims:
                await _round_trip_ms(context, victim.address)  # warm up, so that the hosts learn the new path
            trips = [await _round_trip_ms(context, victim.address) for victim in victims]
            await asyncio.sleep(context.duration_s)
        text = ", ".join(
            f"{victim.name}: {'timeout' if trip is None else f'{trip:.0f} ms'} to connect"
            for victim, trip in zip(victims, trips, strict=True)
        )
        if all(trip is not None and trip < DELAY_MS for trip in trips):
            raise NoEffect(text)
        return text

    return inject


async def _round_trip_ms(context: FaultContext, address: str) -> float | None:
    """Return the TCP connect time, which is one round trip, or None if connecting fails."""
    host, _, port = address.rpartition(":")
    loop = asyncio.get_running_loop()
    start = loop.time()
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, int(port)), context.duration_s)
    except OSError:
        return None
    writer.close()
    return (loop.time() - start) * 1000


FAMILY: Final = FaultFamily(
    description="links have low bandwidth, or latency and jitter",
    faults={
        "narrow leader": _throttle(0),
        "narrow follower": _throttle(1),
        "delayed leader": _delay(0, 1),
        "delayed followers": _delay(1, 99),
    },
    seconds=(2.0, 5.0),
    needs_network=True,
    is_transient=True,
    needs=("vde_switch", "wirefilter"),
)
