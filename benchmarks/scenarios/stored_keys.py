"""Restart time and memory with a million keys, for raftcoord and etcd.

Invariants:
  1. Both systems run with default settings, and store the same keys in the same order, with 100-byte values.
  2. Each system is filled once, and then restarted several times. Only one system runs at a time.
  3. Memory is each server's resident set once all servers have every key, before the first restart. It
     includes the log entries in memory, and the resident pages of etcd's memory-mapped database.
  4. A restart kills all three servers and starts them together, with a warm page cache. It ends when a new
     client has completed a write. Every server must then have all keys.
"""

import asyncio
import contextlib
import itertools
import time
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import uvloop

from benchmarks.harness.admin_actions import TIMEOUT_S
from benchmarks.harness.figures import OWN, Figure, Series
from benchmarks.harness.host import resident_bytes
from benchmarks.scenarios.scale import SMALL, fill_keys, key_name
from benchmarks.systems.etcd import ATTEMPT_S
from benchmarks.systems.servers import Servers
from benchmarks.systems.system import System
from benchmarks.systems.zones import ZONES, Addresses, addresses
from raftcoord import aio
from raftcoord.admin.observer import fetch_status

SECTION: Final = "stored-keys"
# etcd drops its in-memory log every 100,000 entries. With larger transactions, a million keys would not reach
# that point, and the whole log would count against etcd's memory and restart time.
ETCD_KEYS_PER_WRITE: Final = 8
ETCD_WRITES_IN_FLIGHT: Final = 200


async def _raftcoord_write(clients: Addresses, key: str) -> None:
    client = aio.Client(clients, timeout=TIMEOUT_S, set_as_default=False)
    try:
        await aio.Variable(key, client=client).set(SMALL)
    finally:
        await client.close()


async def _raftcoord_count(address: str) -> int:
    return int((await asyncio.to_thread(fetch_status, address, TIMEOUT_S))["objects"]["variables"])


async def _etcd_fill(address: str, keys: int) -> None:
    from benchmarks.systems.etcd_wire import EtcdConnection

    connection, names = EtcdConnection(address), (key_name(number).encode() for number in range(keys))

    async def write() -> None:
        while batch := list(itertools.islice(names, ETCD_KEYS_PER_WRITE)):
            await connection.set_all(batch, SMALL)

    try:
        await asyncio.gather(*(write() for _ in range(ETCD_WRITES_IN_FLIGHT)))
    finally:
        await connection.close()


async def _etcd_write(clients: Addresses, key: str) -> None:
    """Try one member after another until a write succeeds, without waiting for earlier attempts to fail."""
    from benchmarks.systems.etcd_wire import EtcdConnection, RpcError

    written = asyncio.Event()

    async def attempt(address: str) -> None:
        connection = EtcdConnection(address)  # a channel that has failed would back off for a second
        try:
            with contextlib.suppress(RpcError):
                await connection.set(key.encode(), SMALL)
                written.set()
        finally:
            await connection.close()

    async def keep_trying() -> None:
        async with asyncio.TaskGroup() as attempts:
            for address in itertools.cycle(clients):
                attempts.create_task(attempt(address))
                await asyncio.sleep(ATTEMPT_S)

    async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
        trying = group.create_task(keep_trying())
        await written.wait()
        trying.cancel()


async def _etcd_count(address: str) -> int:
    from benchmarks.systems.etcd_wire import EtcdConnection

    connection = EtcdConnection(address)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await connection.connect()
            return await connection.count_keys()
    finally:
        await connection.close()


@dataclass(frozen=True, slots=True)
class _Calls:
    """One system's client calls.

    Attributes:
        fill: stores a number of keys, given the leader's address.
        write: sets a key as soon as a starting cluster accepts it, given all client addresses.
        count: returns the number of keys on one server.
    """

    fill: Callable[[str, int], Coroutine[Any, Any, None]]
    write: Callable[[Addresses, str], Coroutine[Any, Any, None]]
    count: Callable[[str], Coroutine[Any, Any, int]]


_CALLS: Final = {
    OWN: _Calls(fill_keys, _raftcoord_write, _raftcoord_count),
    "etcd": _Calls(_etcd_fill, _etcd_write, _etcd_count),
}


def _measure_system(
    system: System, keys: int, restarts: int, folder: Path, say: Callable[[str], None]
) -> tuple[Series, Series]:
    """Return the seconds of each restart, and the megabytes of each server."""
    calls, members, free = _CALLS[system.name], system.members, addresses(2 * ZONES)
    assert members is not None
    clients, peers = free[:ZONES], free[ZONES:]
    with Servers(system.name, folder) as servers:

        def wait_for_all_keys() -> None:
            servers.wait_until(lambda: members.leader(clients))
            servers.wait_until(lambda: all(uvloop.run(calls.count(each)) == keys for each in clients) or None)

        members.run(servers, clients, peers, peers)
        uvloop.run(calls.fill(servers.wait_until(lambda: members.leader(clients)), keys))
        wait_for_all_keys()
        megabytes = sorted(resident_bytes(pid) / 1e6 for pid in servers.pids)
        say(f"{system.name}, {keys:,} keys: {', '.join(f'{each:,.0f}' for each in megabytes)} MB")
        seconds = []
        for _ in range(restarts):
            servers.kill()
            began = time.perf_counter()
            servers.restart()
            uvloop.run(calls.write(clients, key_name(0)))
            seconds.append(time.perf_counter() - began)
            say(f"{system.name}, {keys:,} keys: restarted in {seconds[-1]:.2f} s")
            wait_for_all_keys()
    return Series(values=tuple(seconds)), Series(values=tuple(megabytes))


def measure(
    systems: Iterable[System], *, keys: int, restarts: int, folder: Path, say: Callable[[str], None]
) -> list[Figure]:
    """Measure raftcoord, and etcd if it is among `systems`."""
    seconds, megabytes = {}, {}
    for system in (each for each in systems if each.name in _CALLS):
        seconds[system.name], megabytes[system.name] = _measure_system(system, keys, restarts, folder, say)
    rows = ("SIGKILL of all servers to the first write", "s", seconds), ("memory per server", "MB", megabytes)
    return [
        Figure(
            name=f"{keys:,} keys: {name}",
            unit=unit,
            section=SECTION,
            values=found[OWN].values,
            others={system: series for system, series in found.items() if system != OWN},
        )
        for name, unit, found in rows
    ]
