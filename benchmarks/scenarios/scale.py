"""Scale benchmarks with default settings: many idle clients and watchers, and large stores.

Invariants:
  1. Each figure's name states the size at which it was measured.
  2. Elections are counted as the increase of the Raft term, so failed ones count too. No replica restarts
     meanwhile, which could skip terms.
"""

import asyncio
import contextlib
import itertools
import os
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import uvloop

from benchmarks.harness.admin_actions import TIMEOUT_S, Operator
from benchmarks.harness.clusters import RaftcoordCluster, fill, raftcoord_cluster
from benchmarks.harness.figures import OWN, Figure, run_sections
from benchmarks.harness.generator import CONNECT_AT_A_TIME
from benchmarks.harness.host import cpu_s, resident_bytes, written_bytes
from benchmarks.harness.writer import Writer
from benchmarks.scenarios.big_state import poll, replica_status
from benchmarks.systems.raftcoord_replicas import MEMBERS, run_replicas
from benchmarks.systems.servers import Servers
from benchmarks.systems.zones import Addresses, Zones, in_zones
from raftcoord import Admin, Client, LocalCluster, Variable, aio
from raftcoord.admin.observer import ReplicaConnection

TIMED_REPLICA: Final = Path(__file__).parents[1] / "harness" / "timed_replica.py"
SMALL: Final = b"x" * 100
LARGE: Final = b"x" * 100_000
WRITES_IN_FLIGHT: Final = 200
BURST: Final = 100  # large values written between two checks of the replica's state

Rows: TypeAlias = list[tuple[str, float, str]]  # name, value, unit


def _size(default: float, text: str) -> Any:
    return field(default=default, metadata={"help": text})


@dataclass(frozen=True, slots=True, kw_only=True)
class Sizes:
    """The sizes and durations of the scenarios. Each is a command-line option."""

    clients: int = _size(1000, "idle clients or watchers in idle, watchers and fanout")
    window_s: float = _size(12.0, "measurement window in idle and watchers; watches renew every 5 s")
    write_rate: int = _size(5000, "unrelated writes per second in watchers")
    read_bytes: int = _size(1_000_000, "value size in large")
    outage_s: float = _size(15.0, "how long failover waits for clients to recover")
    keys: int = _size(3_000_000, "final number of keys in growth")
    stored_keys: int = _size(1_000_000, "number of keys in stored-keys")
    installs: int = _size(5, "snapshots to install in installs")
    install_rounds: int = _size(5, "rounds of installs, whose result varies with heap fragmentation")
    install_mb: int = _size(200, "store size in installs")
    store_mb: int = _size(1500, "store size in amplification")
    snapshots: int = _size(2, "snapshot cycles to measure in amplification")


def _statuses(address: str) -> list[dict[str, Any]]:
    return [each for each in Admin(address).statuses(TIMEOUT_S).values() if isinstance(each, dict)]


async def _term(address: str) -> int:
    return max(int(status["term"]) for status in await asyncio.to_thread(_statuses, address))


def take_snapshot(address: str) -> None:
    with ReplicaConnection(address) as connection:
        connection.ask("snapshot", timeout_s=TIMEOUT_S)


async def _connect(stack: contextlib.AsyncExitStack, address: str, count: int) -> list[aio.Client]:
    clients = [aio.Client(address, set_as_default=False) for _ in range(count)]
    stack.push_async_callback(lambda: asyncio.gather(*(client.close() for client in clients)))
    for first in range(0, count, CONNECT_AT_A_TIME):
        await asyncio.gather(*(client.connect() for client in clients[first : first + CONNECT_AT_A_TIME]))
    return clients


async def _idle_cpu(cluster: RaftcoordCluster, sizes: Sizes) -> float:
    leader = [cluster.pid(cluster.local.leader())]
    async with contextlib.AsyncExitStack() as stack:
        await _connect(stack, cluster.address, sizes.clients)
        before_s = cpu_s(leader)
        await asyncio.sleep(sizes.window_s)
        return (cpu_s(leader) - before_s) / sizes.window_s


def _idle(sizes: Sizes, folder: Path) -> Rows:
    with raftcoord_cluster(folder) as cluster:
        cores = uvloop.run(_idle_cpu(cluster, sizes))
    return [(f"{sizes.clients:,} idle clients: leader CPU", 100 * cores, "% of a core")]


async def _write_at_rate(cluster: RaftcoordCluster, client: aio.Client, sizes: Sizes) -> tuple[float, float]:
    """Write at `write_rate` for one window. Return the achieved rate, and the replicas' CPU µs per write."""
    numbers, started, before_s = itertools.count(), time.monotonic(), cpu_s(cluster.pids)

    async def write() -> int:
        written = 0
        while time.monotonic() - started < sizes.window_s:
            number = next(numbers)
            if (due_s := number / sizes.write_rate) >= sizes.window_s:
                break
            await asyncio.sleep(started + due_s - time.monotonic())
            await aio.Variable(f"other/{number % 10_000}", client=client).set(SMALL)
            written += 1
        return written

    count = sum(await asyncio.gather(*(write() for _ in range(WRITES_IN_FLIGHT))))
    return count / (time.monotonic() - started), 1e6 * (cpu_s(cluster.pids) - before_s) / count


async def _watch(client: aio.Client, began: asyncio.Barrier) -> None:
    async for _ in client.watch("config/"):
        await began.wait()  # only for the initial value, since nothing changes here


async def _watchers_rows(cluster: RaftcoordCluster, sizes: Sizes) -> Rows:
    async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        [writer] = await _connect(stack, cluster.address, 1)
        await aio.Variable("config/a", client=writer).set(0)
        term = await _term(cluster.address)
        _, alone_us = await _write_at_rate(cluster, writer, sizes)
        began = asyncio.Barrier(sizes.clients + 1)
        clients = await _connect(stack, cluster.address, sizes.clients)
        watches = [group.create_task(_watch(client, began)) for client in clients]
        await began.wait()
        rate, watched_us = await _write_at_rate(cluster, writer, sizes)
        elections = await _term(cluster.address) - term
        for watch in watches:
            watch.cancel()
    title = f"{sizes.clients:,} idle watchers"
    return [
        (f"{title}: unrelated writes", rate, "/s"),
        (f"{title}: elections", elections, ""),
        (f"{title}: replica CPU per write", watched_us, "µs"),
        (f"{title}: replica CPU relative to no watchers", watched_us / alone_us, "times"),
    ]


def _watchers(sizes: Sizes, folder: Path) -> Rows:
    with raftcoord_cluster(folder) as cluster:
        return uvloop.run(_watchers_rows(cluster, sizes))


def longest_step_ms(lines: Sequence[str], since: float, until: float) -> float:
    """Return the longest step that `timed_replica.py` recorded between two monotonic times."""
    steps = (map(float, line.split()) for line in lines)
    return max((step_ms for ended, step_ms in steps if since < ended <= until), default=0.0)


def key_name(number: int) -> str:
    """Return a unique name. Knuth's multiplicative hash keeps the names from arriving in sorted order."""
    return f"results/{number * 2654435761 % 2**32:08x}"


async def fill_keys(address: str, count: int) -> None:
    async with aio.Client(address, set_as_default=False) as client, client.pipeline(TIMEOUT_S) as writes:
        for number in range(count):
            await writes.set(aio.Variable(key_name(number), client=client), SMALL)


async def _listing_ms(client: aio.Client) -> float:
    began = time.perf_counter()
    if [info.name async for info in client.names("web/")] != ["web/a"]:
        raise AssertionError("the listing did not return the writer's variable")
    return 1000 * (time.perf_counter() - began)


async def _growth_rows(cluster: Zones, keys: int, steps: Path) -> Rows:
    address = cluster.address
    async with aio.Client(address, timeout=TIMEOUT_S) as client:
        writer = Writer(aio.Variable("web/a", client=client))
        async with asyncio.TaskGroup() as group:
            await anext(
                client.names("web/"), None
            )  # loads the client's listing code, which is imported lazily
            writing = group.create_task(writer.run())
            term, moments = await _term(address), [time.monotonic()]
            await fill_keys(address, keys)
            moments.append(time.monotonic())
            with Operator(address, {}, steps.parent) as operator:
                await asyncio.to_thread(operator.backup)
            moments.append(time.monotonic())
            elections = await _term(address) - term
            memory = max(map(resident_bytes, cluster.pids))
            os.kill(await asyncio.to_thread(cluster.leader_pid), signal.SIGKILL)
            await aio.Variable("failed-over", client=client).set(True)
            term = await _term(address)
            first_ms, second_ms = await _listing_ms(client), await _listing_ms(client)
            elections += await _term(address) - term
            moments.append(time.monotonic())
            writing.cancel()
        await writer.check()
    snapshots = min(status["counters"]["snapshots_written"] for status in _statuses(address))
    lines = (await asyncio.to_thread(steps.read_text, "ascii")).splitlines()
    phases = zip(("fill", "backup", "failover and listing"), itertools.pairwise(moments), strict=True)
    return [
        ("time to fill", moments[1] - moments[0], "s"),
        ("snapshots per replica", snapshots, ""),
        ("replica memory", memory / 1e6, "MB"),
        ("unprovoked elections", elections, ""),
        *((f"longest step during the {name}", longest_step_ms(lines, *span), "ms") for name, span in phases),
        ("first listing after a failover", first_ms, "ms"),
        ("second listing", second_ms, "ms"),
    ]


async def _restart_rows(address: str, start: Callable[[], None]) -> Rows:
    began = time.perf_counter()
    start()
    async with aio.Client(address, timeout=TIMEOUT_S) as client:
        await aio.Variable("restarted", client=client).set(True)
        restart_s, listing_ms = time.perf_counter() - began, await _listing_ms(client)
    return [
        ("SIGKILL of all replicas to the first write", restart_s, "s"),
        ("listing right after that restart", listing_ms / 1000, "s"),
    ]


def _growth(sizes: Sizes, folder: Path) -> Rows:
    steps, starts = folder / "steps", []

    def run(servers: Servers, clients: Addresses, peers: Addresses, far: Addresses) -> None:
        starts.append(partial(run_replicas, servers, clients, peers, far, ("-P", TIMED_REPLICA, steps)))
        starts[0]()

    with in_zones(OWN, replace(MEMBERS, run=run), folder) as cluster:
        rows = uvloop.run(_growth_rows(cluster, sizes.keys, steps))
        for pid in cluster.pids:
            with contextlib.suppress(ProcessLookupError, ChildProcessError):  # the old leader is gone
                os.kill(pid, signal.SIGKILL)
                os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        rows += uvloop.run(_restart_rows(cluster.address, starts[0]))
    return [(f"{sizes.keys:,} keys: {name}", value, unit) for name, value, unit in rows]


def _fill_megabytes(address: str, megabytes: int) -> None:
    fill(address, megabytes * 1_000_000 // len(LARGE), lambda number: f"data/{number}", lambda _: LARGE)


def _burst(client: Client) -> int:
    """Overwrite one variable, so that the log grows but the store does not. Return the bytes of data."""
    for _ in range(BURST):
        Variable("hot", client=client).set(LARGE)
    return BURST * len(LARGE)


def _catch_up(cluster: RaftcoordCluster, follower: int) -> None:
    goal = cluster.local.status(cluster.local.leader(), TIMEOUT_S)["commit_index"]
    poll(lambda: replica_status(cluster, follower).get("applied_index", 0) >= goal, "no catch-up")


def _installs(sizes: Sizes, folder: Path) -> Rows:
    with raftcoord_cluster(folder) as cluster, Client(cluster.address, timeout=TIMEOUT_S) as client:
        local = cluster.local
        _fill_megabytes(cluster.address, sizes.install_mb)
        late, other = ((local.leader() + step) % local.replicas for step in (1, 2))
        _catch_up(cluster, late)
        for _ in range(sizes.installs):
            # The margin covers the entries that wait in socket buffers while the follower is paused.
            needed = local.status(late, TIMEOUT_S)["last_index"] + BURST
            local.pause(late)
            while local.status(leader := local.leader(), TIMEOUT_S)["first_index"] <= needed:
                # Once the leader is sending a snapshot it retains its log, so write enough beforehand.
                _burst(client)
                _burst(client)
                take_snapshot(local.addresses[leader])
            local.resume(late)
            _catch_up(cluster, late)
            Variable("hot", client=client).set(0)  # its acknowledgment releases the leader's retained log
            _catch_up(cluster, late)
        installed = local.logs(late, 10_000).count("snapshot_installed")
        if installed < sizes.installs:
            raise AssertionError(f"the follower installed {installed} snapshots instead of {sizes.installs}")
        for index in late, other:  # so that neither holds more log entries than the other
            take_snapshot(local.addresses[index])
        used, usual = (resident_bytes(cluster.pid(index)) for index in (late, other))
    title = f"{sizes.installs} installed snapshots of {sizes.install_mb:,} MB"
    return [
        (f"{title}: follower memory", used / 1e6, "MB"),
        (f"{title}: memory relative to the other follower", used / usual, "times"),
    ]


def _amplification(sizes: Sizes, folder: Path) -> Rows:
    """Measure whole snapshot cycles. Every replica writes the same, so one is enough."""
    with LocalCluster(1, folder) as local, Client(local.address, timeout=TIMEOUT_S) as client:
        _fill_megabytes(local.address, sizes.store_mb)
        for _ in range(2):  # the first request may join a snapshot that started during the fill
            take_snapshot(local.address)
        pid = local.pid(0)
        assert pid is not None

        def snapshots() -> int:
            # Writing on during a snapshot would stretch the cycle, and understate the cost at a normal pace.
            poll(lambda: not any(folder.rglob("write-*.tmp")), "the snapshot did not finish")
            return int(local.status(0, TIMEOUT_S)["counters"]["snapshots_written"])

        goal, before, data = snapshots() + sizes.snapshots, written_bytes(pid), 0
        while snapshots() < goal:
            data += _burst(client)
        ratio = (written_bytes(pid) - before) / data
    return [(f"{sizes.store_mb:,} MB store: bytes written per byte of data", ratio, "")]


SECTIONS: Final = {
    "idle": _idle,
    "watchers": _watchers,
    "growth": _growth,
    "installs": _installs,
    "amplification": _amplification,
}


def _figures(section: str, sizes: Sizes, folder: Path) -> Iterator[Figure]:
    values: dict[tuple[str, str], list[float]] = {}
    for _ in range(sizes.install_rounds if section == "installs" else 1):
        with tempfile.TemporaryDirectory(dir=folder) as own:
            for name, value, unit in SECTIONS[section](sizes, Path(own)):
                values.setdefault((name, unit), []).append(value)
    for (name, unit), found in values.items():
        yield Figure(name=name, unit=unit, section=section, values=tuple(found))


def measure(
    sections: set[str], sizes: Sizes, *, folder: Path, say: Callable[[str], None]
) -> Iterator[Figure]:
    """Run the scenarios that are in `sections`, and yield their figures."""
    return run_sections({section: _figures(section, sizes, folder) for section in SECTIONS}, sections, say)
