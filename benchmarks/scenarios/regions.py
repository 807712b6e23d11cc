"""Calls, large writes and failovers with three servers in different regions, beside etcd.

Each cluster runs in its own process and network namespace, where `harness/packet_delay.py` delays the packets
between servers. That needs root or unprivileged user namespaces, `ip`, and /dev/net/tun.

Invariants:
  1. TCP is the kernel's, so the first large write on a connection goes through slow start.
  2. The client is in the leader's region, even after a failover.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final, TypeAlias

from benchmarks.harness import packet_delay
from benchmarks.harness.cases import distance_title
from benchmarks.harness.figures import OWN, Figure, Series, run_sections
from benchmarks.systems import etcd
from benchmarks.systems.all_systems import SYSTEMS
from benchmarks.systems.servers import Servers, free_ports
from benchmarks.systems.system import Driver, Step, System
from benchmarks.systems.zones import ZONES, addresses
from raftcoord.admin.observer import fetch_status

SECTION: Final = "regions"
ROUND_TRIPS_MS: Final = (80, 150)
SMALL: Final = bytes(256)
LARGE: Final = bytes(1_000_000)
CALLS: Final = 5  # per figure and round
PAUSE_S: Final = 1.0
CLUSTER_TIMEOUT_S: Final = 120
# Each fault needs a new cluster. The first one also serves the calls.
FAULTS: Final = {
    "write pause after SIGKILL of the leader": (signal.SIGKILL, False),
    "write pause after SIGSTOP of the leader": (signal.SIGSTOP, False),
    "write pause after SIGKILL, under 1 MB writes": (signal.SIGKILL, True),
    "write pause after SIGSTOP, under 1 MB writes": (signal.SIGSTOP, True),
}
_UNSHARE: Final = ("unshare", "--net", *(("--user", "--map-root-user") if os.getuid() else ()))

Rows: TypeAlias = list[tuple[str, str, float]]  # name, unit and value


class _Cluster:
    """Three new servers, whose packets to each other go through the mirror."""

    def __init__(self, system: System, servers: Servers) -> None:
        assert system.members is not None
        self._system, self._members, self._servers = system, system.members, servers
        self._clients, ports = addresses(ZONES), free_ports(ZONES)
        near, far = ([f"{host}:{port}" for port in ports] for host in (packet_delay.NEAR, packet_delay.FAR))
        self._members.run(servers, self._clients, near, far)

    async def _leader(self) -> str:
        return await asyncio.to_thread(self._servers.wait_until, lambda: self._members.leader(self._clients))

    async def leader_pid(self) -> int:
        return self._servers.pids[self._clients.index(await self._leader())]

    async def connect(self) -> Driver:
        leader = await self._leader()
        driver = self._system.connect(",".join(sorted(self._clients, key=lambda each: each != leader)))
        await driver.connect()
        return driver

    async def step(self, measure: str, value: bytes) -> Step:
        """Connect a new client, and return its call."""
        return await (await self.connect()).prepare(measure, f"{measure}{len(value)}", value)

    async def term(self) -> int:
        if self._system.name == OWN:
            return int((await asyncio.to_thread(fetch_status, await self._leader()))["term"])
        from benchmarks.systems.etcd_wire import EtcdConnection

        return await EtcdConnection(await self._leader()).term()


async def _median_ms(step: Step, pause_s: float = 0.0) -> float:
    took_s = []
    for _ in range(CALLS):
        await asyncio.sleep(pause_s)
        began = time.perf_counter()
        await step()
        took_s.append(time.perf_counter() - began)
    return 1000 * statistics.median(took_s)


async def _calls(cluster: _Cluster) -> Rows:
    small = {"256 B write": "set", "linearizable read": "get", "lock acquire and release": "lock"}
    rows = [(name, "ms", await _median_ms(await cluster.step(each, SMALL))) for name, each in small.items()]
    driver, before = await cluster.connect(), await cluster.term()
    began = time.perf_counter()
    write = await driver.prepare("set", "large", LARGE)  # which writes once
    rows.append(("first 1 MB write", "ms", 1000 * (time.perf_counter() - began)))
    rows.append(("later 1 MB writes, a second apart", "ms", await _median_ms(write, PAUSE_S)))
    return [*rows, ("elections during the 1 MB writes", "", await cluster.term() - before)]


async def _keep_writing(step: Step) -> None:
    while True:
        with contextlib.suppress(Exception):  # etcd's client stays with the failed leader
            await step()
        await asyncio.sleep(PAUSE_S / 2)


async def _pause_ms(cluster: _Cluster, signum: int, under_large_writes: bool) -> float:
    """Return the time from the fault until the next write is acknowledged."""
    steps = [await cluster.step("set", LARGE)] if under_large_writes else []
    write = await cluster.step("failover", SMALL)
    writers = [asyncio.create_task(_keep_writing(step)) for step in steps]
    leader = await cluster.leader_pid()
    await asyncio.sleep(random.uniform(0, 2 * PAUSE_S))
    os.kill(leader, signum)
    began = time.perf_counter()
    await write()
    for writer in writers:
        writer.cancel()
    return 1000 * (time.perf_counter() - began)


async def _rows(cluster: _Cluster, fault: str) -> Rows:
    rows = await _calls(cluster) if fault == next(iter(FAULTS)) else []
    return [*rows, (fault, "ms", await _pause_ms(cluster, *FAULTS[fault]))]


def _run_in_namespace(name: str, round_trip_ms: str, fault: str, folder: str) -> None:
    """Print the rows of one cluster as JSON."""
    # A write through a follower takes two round trips.
    vars(etcd)["ATTEMPT_S"] += 2 * float(round_trip_ms) / 1000
    with Servers("distance", Path(folder)) as mirror, Servers(name, Path(folder)) as servers:
        mirror.run(sys.executable, packet_delay.__file__, round_trip_ms)
        mirror.wait_until(lambda: (mirror.folder / "0.log").read_text().startswith("ready") or None)
        rows = asyncio.new_event_loop().run_until_complete(_rows(_Cluster(SYSTEMS[name], servers), fault))
    print(json.dumps(rows), flush=True)
    os._exit(0)  # the clients cannot close their sessions any more


def _figures(systems: Iterable[System], rounds: int, folder: Path) -> Iterator[Figure]:
    compared = [system.name for system in systems if system.name in (OWN, "etcd")]
    for round_trip_ms in ROUND_TRIPS_MS:
        results: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        for _, fault, system in itertools.product(range(rounds), FAULTS, compared):
            command = *_UNSHARE, sys.executable, "-m", __name__, system, str(round_trip_ms), fault, folder
            for name, unit, value in json.loads(subprocess.check_output(command, timeout=CLUSTER_TIMEOUT_S)):
                results[distance_title(round_trip_ms, name), unit][system].append(value)
        for (name, unit), values in results.items():
            others = {other: Series(values=tuple(values[other])) for other in values if other != OWN}
            yield Figure(name=name, unit=unit, section=SECTION, values=tuple(values[OWN]), others=others)


def _can_delay_packets() -> bool:
    probe = "ip link set lo up && test -w /dev/net/tun"
    with contextlib.suppress(FileNotFoundError):
        return subprocess.run([*_UNSHARE, "sh", "-c", probe], capture_output=True).returncode == 0
    return False


def measure(
    sections: set[str], systems: Iterable[System], *, rounds: int, folder: Path, say: Callable[[str], None]
) -> Iterator[Figure]:
    """Yield the figures if the section is selected."""
    if SECTION in sections and not _can_delay_packets():
        say(f"Skipping {SECTION}, which needs `ip`, /dev/net/tun, and root or unprivileged user namespaces")
        return iter(())
    return run_sections({SECTION: _figures(systems, rounds, folder)}, sections, say)


if __name__ == "__main__":
    _run_in_namespace(*sys.argv[1:])
