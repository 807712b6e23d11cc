"""The Go client: its throughput, what its calls cost the leader, and sustained load through a restart.

Invariants:
  1. One Go program makes the retry-safe writes, the plain writes and etcd's writes, each on a new cluster.
  2. Go and Python run the same number of operations from the same number of callers, in turns.
"""

import asyncio
import contextlib
import json
import shutil
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import uvloop

from benchmarks.harness.clusters import RaftcoordCluster, raftcoord_cluster
from benchmarks.harness.figures import Figure, Series, run_sections
from benchmarks.harness.host import cpu_s
from benchmarks.scenarios.http_api import start_gateway
from benchmarks.systems.system import System
from raftcoord import Client, Queue, aio

CALLERS: Final = 100
CPU_CALLERS: Final = 32
CPU_OPERATIONS_PER_CALLER: Final = 200
SUSTAINED_S: Final = 120.0
_VALUE: Final = "x" * 256
_SOURCE: Final = Path(__file__).resolve().parents[2] / "clients" / "go"
_CPU_TITLES: Final = {"set": "write", "lock": "lock cycle", "claim": "claim and ack"}


@contextlib.contextmanager
def _program(folder: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="go-", dir=folder) as directory:
        program = Path(directory).resolve() / "load"
        command = ["go", "build", "-buildvcs=false", "-o", str(program), "./internal/load"]
        subprocess.run(command, cwd=_SOURCE, check=True)
        yield program


def _run(program: Path, address: str, operation: str, **flags: float) -> dict[str, Any]:
    options = [f"-{name}={value}" for name, value in {"callers": CALLERS, **flags}.items()]
    command = [str(program), f"-url=http://{address}", *options, operation]
    totals: dict[str, Any] = json.loads(subprocess.check_output(command))
    return totals


def _per_second(program: Path, address: str, operation: str, seconds: float) -> float:
    _run(program, address, operation, count=5)  # warms up
    totals = _run(program, address, operation, seconds=seconds)
    if totals["errors"]:
        raise RuntimeError(f"{totals['errors']} calls of {operation} failed")
    return float(totals["operations"] / totals["seconds"])


@contextlib.contextmanager
def _cluster_and_gateway(folder: Path) -> Iterator[tuple[RaftcoordCluster, str]]:
    with raftcoord_cluster(folder) as cluster, start_gateway(cluster.address, folder) as gateway:
        yield cluster, gateway.address


def _throughput(systems: Iterable[System], rounds: int, seconds: float, folder: Path) -> Iterator[Figure]:
    etcd, rates = [each for each in systems if each.name == "etcd"], defaultdict[str, list[float]](list)
    with _program(folder) as program:
        for _ in range(rounds):
            for operation in ("set", "plain"):
                with _cluster_and_gateway(folder) as (_, address):
                    rates[operation].append(_per_second(program, address, operation, seconds))
            for system in etcd:
                with system.start(folder) as running:
                    leader = running.address.partition(",")[0]
                    rates["etcd"].append(_per_second(program, leader, "etcd", seconds))
    own, others = tuple(rates["set"]), {"etcd": Series(values=tuple(rates["etcd"]))} if etcd else {}
    yield Figure(name=f"Go writes, {CALLERS} goroutines", unit="/s", section="go", values=own, others=others)
    shares = tuple(safe / plain for safe, plain in zip(own, rates["plain"], strict=True))
    yield Figure(name="Go writes, relative to plain writes", unit="x", section="go", values=shares)


async def _run_python(address: str, operation: str) -> None:
    async def repeat(client: aio.Client, name: str) -> None:
        variable, lock = aio.Variable(name, client), aio.Lock(name, client)
        queue = aio.Queue("jobs", client=client)
        for _ in range(CPU_OPERATIONS_PER_CALLER):
            if operation == "set":
                await variable.set(_VALUE)
            elif operation == "lock":
                await lock.acquire()
                await lock.release()
            else:
                await (await queue.claim()).ack()

    async with aio.Client(address, set_as_default=False) as client:
        await asyncio.gather(*(repeat(client, f"caller/{number}") for number in range(CPU_CALLERS)))


def _leader_us(program: Path, operation: str, folder: Path) -> tuple[float, float]:
    """Return the leader's CPU time per operation, for Python and for Go."""
    count = CPU_CALLERS * CPU_OPERATIONS_PER_CALLER
    with _cluster_and_gateway(folder) as (cluster, address):
        if operation == "claim":
            with Client(cluster.address, set_as_default=False) as client:
                for _ in range(2 * CPU_CALLERS):
                    Queue("jobs", client=client).put_many([_VALUE] * CPU_OPERATIONS_PER_CALLER)
        leader = [cluster.pid(cluster.local.leader())]
        started_s = cpu_s(leader)
        uvloop.run(_run_python(cluster.address, operation))
        between_s = cpu_s(leader)
        totals = _run(
            program, address, operation, callers=CPU_CALLERS, count=CPU_OPERATIONS_PER_CALLER, seconds=600
        )
        return 1e6 * (between_s - started_s) / count, 1e6 * (cpu_s(leader) - between_s) / totals["operations"]


def _cpu(rounds: int, folder: Path) -> Iterator[Figure]:
    with _program(folder) as program:
        for operation, title in _CPU_TITLES.items():
            costs = [_leader_us(program, operation, folder) for _ in range(rounds)]
            name = f"leader CPU per {title}"
            yield Figure(name=name, unit="µs", section="go-cpu", values=tuple(go for _, go in costs))
            ratios = tuple(go / python for python, go in costs)
            yield Figure(name=f"{name}, relative to Python", unit="x", section="go-cpu", values=ratios)


def _sustained(folder: Path) -> Iterator[Figure]:
    for operation, title in (("set", "writes"), ("work", "put, claim and ack")):
        with (
            _program(folder) as program,
            _cluster_and_gateway(folder) as (cluster, address),
            ThreadPoolExecutor(1) as pool,
        ):
            running = pool.submit(_run, program, address, operation, seconds=SUSTAINED_S)
            time.sleep(SUSTAINED_S / 2)
            leader = cluster.local.leader()
            cluster.local.stop(leader)
            cluster.local.restart(leader)
            totals = running.result()
        for name, unit, value in (
            ("throughput", "/s", totals["operations"] / totals["seconds"]),
            ("errors", "", totals["errors"]),
            ("slowest call", "ms", totals["longest_ms"]),
        ):
            yield Figure(name=f"{title}: {name}", unit=unit, section="go-sustained", values=(value,))


def measure(
    sections: set[str],
    systems: Iterable[System],
    *,
    rounds: int,
    seconds: float,
    folder: Path,
    say: Callable[[str], None],
) -> Iterator[Figure]:
    """Run the scenarios that are in `sections`, and yield their figures."""
    scenarios = {
        "go": _throughput(systems, rounds, seconds, folder),
        "go-cpu": _cpu(rounds, folder),
        "go-sustained": _sustained(folder),
    }
    if shutil.which("go") is None and sections & scenarios.keys():
        say("Skipping the Go client: go is not installed")
        return iter(())
    return run_sections(scenarios, sections, say)
