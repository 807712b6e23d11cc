"""`python -m benchmarks.zones`: sets of 256 B while the replicas stand in three zones, next to etcd.

Whatever one replica sends to another arrives later (`distance.py`). Clients are where the leader is.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Final, TypeAlias

from benchmarks.figures import Load
from benchmarks.generator import Job
from benchmarks.side_by_side import run_load
from benchmarks.systems import etcd
from benchmarks.systems.servers import HOST, Servers, free_ports
from benchmarks.systems.system import Setup
from raftcoord.local.toml_text import toml_text

REPLICAS: Final = 3
CONNECTIONS: Final = (1, 10, 30, 100)
SETUP: Final = Setup(1, True)
DISTANCE: Final = Path(__file__).with_name("distance.py")  # servers run in a folder of their own

Addresses: TypeAlias = Sequence[str]


def _raftcoord(servers: Servers, clients: Addresses, peers: Addresses, far: Addresses) -> str:
    for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
        settings = {
            "name": f"r{number}",
            "data_dir": str(servers.folder / f"r{number}"),
            "listen": client,
            "peer_listen": peer,
            "ops_listen": "",
            "peers": {f"r{other}": address for other, address in enumerate(far)},
        }
        config = servers.folder / f"r{number}.toml"
        config.write_text(toml_text(settings), encoding="utf-8")
        servers.run(sys.executable, "-m", "raftcoord.server", "--config", config)
    return ",".join(clients)


def _etcd(servers: Servers, clients: Addresses, peers: Addresses, far: Addresses) -> str:
    etcd.run_members(servers, clients, peers, far)
    servers.wait_for(lambda: asyncio.run(etcd.leader_of(clients)))
    return servers.address


START: Final[dict[str, Callable[[Servers, Addresses, Addresses, Addresses], str]]] = {
    "raftcoord": _raftcoord,
    "etcd": _etcd,
}


@contextlib.contextmanager
def _running(system: str, round_trip_ms: float, folder: Path) -> Iterator[Servers]:
    addresses = [f"{HOST}:{port}" for port in free_ports(3 * REPLICAS)]
    clients, peers, far = (addresses[begin::3] for begin in range(3))
    with Servers(system, folder) as servers:
        ways = [f"{listen}={target}" for listen, target in zip(far, peers, strict=True)]
        servers.run(sys.executable, DISTANCE, str(round_trip_ms / 2), *ways)
        servers.address = START[system](servers, clients, peers, far)
        yield servers


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.5)
    parser.add_argument("--round-trips", default="0,1,5", help="in milliseconds, with commas")
    options = parser.parse_args()
    found: dict[tuple[float, int, str], list[Load]] = {}
    systems = [name for name in START if name != "etcd" or etcd.ETCD.version() is not None]
    with tempfile.TemporaryDirectory(prefix="zones-", dir=Path.cwd()) as folder:
        for _ in range(options.rounds):
            for round_trip in map(float, options.round_trips.split(",")):
                for system in systems:
                    with _running(system, round_trip, Path(folder)) as servers:
                        for connections in CONNECTIONS:
                            job = Job(
                                system=system,
                                address=servers.address,
                                measure="set",
                                connections=connections,
                                seconds=options.seconds,
                            )
                            load = run_load(servers, job, SETUP)
                            found.setdefault((round_trip, connections, system), []).append(load)
    print("round trip  connections  system      writes     median")
    for (round_trip, connections, system), loads in sorted(found.items()):
        rate, took = median(load.per_second for load in loads), median(load.median_ms for load in loads)
        print(f"{round_trip:7g} ms  {connections:11}  {system:9} {rate:8,.0f}/s  {took:6.2f} ms")


if __name__ == "__main__":
    main()
