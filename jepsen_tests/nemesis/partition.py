"""Network partitions and packet loss between replicas. Packets are dropped at the receiver."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from jepsen_tests.hosts.network import links
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, NoEffect

FLAP_S: Final = 0.4
LOST_PERCENT: Final = 30

Links = Iterable[tuple[str, str]]


def _both_directions(some: list[str], others: list[str]) -> Links:
    return [*links(some, others), *links(others, some)]


def _isolated(names: list[str]) -> Links:
    return _both_directions(names[:1], names[1:])


def _halves(names: list[str]) -> Links:
    """Split the cluster in two, with the leader in the smaller half."""
    half = len(names) // 2
    return _both_directions(names[:half], names[half:])


def _bridge(names: list[str]) -> Links:
    """Split the cluster in two, with one follower that can reach both sides."""
    others = [*names[:1], *names[2:]]
    half = len(others) // 2
    return _both_directions(others[:half], others[half:])


def _ring(names: list[str]) -> Links:
    """Let each replica receive only from its predecessor in a ring."""
    heard = set(zip(names, [*names[1:], names[0]], strict=True))
    return [link for link in links(names, names) if link not in heard]


def _deaf(names: list[str]) -> Links:
    return links(names[1:], names[:1])


def _mute(names: list[str]) -> Links:
    return links(names[:1], names[1:])


def _partition(choose: Callable[[list[str]], Links], percent: int = 100, flaps: bool = False) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        network = context.cluster.network
        assert network is not None
        names = [replica.name for replica in await context.cluster.leader_first(context.rng)]
        losses = dict.fromkeys(choose(names), percent)
        dropped, left_s = 0, context.duration_s
        try:
            while left_s > 0:
                network.drop(losses)
                await asyncio.sleep(min(left_s, FLAP_S) if flaps else left_s)
                dropped += network.dropped()
                left_s -= FLAP_S if flaps else left_s
                if flaps:
                    network.drop({})
                    await asyncio.sleep(FLAP_S)
                    left_s -= FLAP_S
        finally:
            network.drop({})
        text = f"{' '.join(f'{sender}→{receiver}' for sender, receiver in losses)}: {dropped} packets dropped"
        if not dropped:
            raise NoEffect(text)
        return text

    return inject


FAMILY: Final = FaultFamily(
    description="full, partial and one-way network partitions, and packet loss between replicas",
    faults={
        "isolated leader": _partition(_isolated),
        "halves": _partition(_halves),
        "bridge": _partition(_bridge),
        "ring": _partition(_ring),
        "deaf leader": _partition(_deaf),
        "mute leader": _partition(_mute),
        "flapping": _partition(_isolated, flaps=True),
        "lost packets": _partition(lambda names: links(names, names), LOST_PERCENT),
    },
    seconds=(1.5, 5.0),
    needs_network=True,
    is_transient=True,
)
