"""Three servers of any system that stand in three zones.

Invariants:
  1. Whatever one server sends to another goes through `distance.py`, for all systems alike. Without a
     distance nothing stands between them.
  2. Clients are where the leader is, also after another one has taken over.
"""

from __future__ import annotations

import contextlib
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

from benchmarks.systems.servers import HOST, Servers, free_ports, is_listening
from raftcoord.protocol.addresses import parse_address

ZONES: Final = 3
PINGS: Final = 41
DISTANCE: Final = Path(__file__).parents[1] / "distance.py"

Addresses: TypeAlias = Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Members:
    """How to run the servers of a system.

    Attributes:
        run: starts one for each zone. It gets where they listen for clients, where for each other, and where
            they reach each other.
        leader: gets the addresses for clients, and returns the one that leads; None if none does.
    """

    run: Callable[[Servers, Addresses, Addresses, Addresses], None]
    leader: Callable[[Addresses], str | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Zones:
    """Servers that run.

    Attributes:
        address: of all servers, with commas; the first one led in the beginning.
        distance_pids: of what delays the bytes.
        round_trip_ms: what a byte took to another zone and back, before the servers started.
        leader_pid: asks the servers who leads now.
    """

    address: str
    pids: list[int]
    distance_pids: list[int]
    round_trip_ms: float
    leader_pid: Callable[[], int]


def addresses(count: int) -> list[str]:
    """Return addresses at which nobody listens."""
    return [f"{HOST}:{port}" for port in free_ports(count)]


def _round_trip_ms(dialled: str, target: str) -> float:
    """Return the median time of a byte to an address at which nobody listens so far, and back."""
    times = []
    with (
        socket.create_server(parse_address(target)) as echo,
        socket.create_connection(parse_address(dialled)) as near,
        echo.accept()[0] as far,
    ):
        for _ in range(PINGS):
            began = time.perf_counter()
            near.send(b"?")
            far.send(far.recv(1))
            near.recv(1)
            times.append(1000 * (time.perf_counter() - began))
    return statistics.median(times)


def run_relay(relay: Servers, round_trip_ms: float, ways: Mapping[str, str]) -> None:
    """Pass on what comes to the keys of `ways` to their values, and return when that has begun."""
    relay.run(sys.executable, DISTANCE, str(round_trip_ms / 2), *map("=".join, ways.items()))
    relay.wait_until(lambda: is_listening(parse_address([*ways][-1])[1]) or None)


@contextlib.contextmanager
def in_zones(name: str, members: Members, folder: Path, round_trip_ms: float = 0) -> Iterator[Zones]:
    """Run new servers with their data in a folder."""
    free = addresses(3 * ZONES)
    clients, peers, far = free[0::3], free[1::3], free[2::3] if round_trip_ms else free[1::3]
    with Servers("distance", folder) as relay, Servers(name, folder) as servers:
        if round_trip_ms:
            run_relay(relay, round_trip_ms, dict(zip(far, peers, strict=True)))
        real_ms = _round_trip_ms(far[0], peers[0])
        members.run(servers, clients, peers, far)

        def leader() -> str:
            return servers.wait_until(lambda: members.leader(clients))

        first = leader()
        yield Zones(
            address=",".join(sorted(clients, key=lambda address: address != first)),
            pids=servers.pids,
            distance_pids=relay.pids,
            round_trip_ms=real_ms,
            leader_pid=lambda: servers.pids[clients.index(leader())],
        )
