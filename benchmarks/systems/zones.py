"""Runs three servers of any system as if they were in three availability zones.

Invariants:
  1. All traffic between servers goes through the proxy in `distance.py`, for every system. With a round-trip
     time of 0, the servers connect directly.
  2. Clients are in the leader's zone, even after a failover.
"""

import contextlib
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from benchmarks.systems.servers import HOST, Servers, free_ports, is_listening
from raftcoord.protocol.addresses import parse_address

ZONES: Final = 3
PINGS: Final = 41
DISTANCE: Final = Path(__file__).parents[1] / "harness" / "distance.py"

Addresses: TypeAlias = Sequence[str]


class Credentials(NamedTuple):
    """Access to a cluster in the production configuration.

    Attributes:
        cert: the path of the servers' certificate, which is also their CA.
        secret: a token, password or cluster secret; "" for an unauthenticated client.
        key: the path of the certificate's private key, which only the administrator has.
    """

    cert: str
    secret: str
    key: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Members:
    """How to run a system's servers.

    Attributes:
        run: starts one server per zone, given the client addresses, the peer addresses to listen on, and the
            peer addresses to connect to.
        leader: given the client addresses, returns the leader's, or None if there is no leader.
    """

    run: Callable[[Servers, Addresses, Addresses, Addresses], None]
    leader: Callable[[Addresses], str | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Zones:
    """Running servers in three zones.

    Attributes:
        address: the comma-separated client addresses, starting with the initial leader.
        distance_pids: the process ids of the delay proxy.
        round_trip_ms: the round-trip time between zones, measured before the servers started.
        leader_pid: returns the current leader's process id.
        user: the clients' credentials in the production configuration, else None.
    """

    address: str
    pids: list[int]
    distance_pids: list[int]
    round_trip_ms: float
    leader_pid: Callable[[], int]
    user: Credentials | None = None


def addresses(count: int) -> list[str]:
    """Return `count` free loopback addresses."""
    return [f"{HOST}:{port}" for port in free_ports(count)]


def _round_trip_ms(dialled: str, target: str) -> float:
    """Return the median round-trip time through `dialled` to a temporary listener on `target`."""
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
    """Start the delay proxy from each key of `ways` to its value, and wait until it listens."""
    relay.run(sys.executable, DISTANCE, str(round_trip_ms / 2), *map("=".join, ways.items()))
    relay.wait_until(lambda: is_listening(parse_address([*ways][-1])[1]) or None)


@contextlib.contextmanager
def in_zones(name: str, members: Members, folder: Path, round_trip_ms: float = 0) -> Iterator[Zones]:
    """Run new servers with their data under `folder`."""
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
