"""Measures the connections, threads and memory that many unpickled handles cost a worker process.

Invariants:
  1. All handles are unpickled and dropped several times. The first pass shows the cost per handle. Later
     passes show leaks, because the memory that the interpreter keeps for reuse grows only once.
  2. Resources are counted while all handles are alive.
"""

import gc
import os
import pickle
import threading
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

import dask

from benchmarks.dask.objects import module_of

KINDS: Final = ("Variable", "Queue", "Lock", "Event")
REPETITIONS: Final = 4
_ESTABLISHED: Final = "01"


class State(NamedTuple):
    """A process's resource use at one moment."""

    connections: int
    threads: int
    resident_kib: float


def connections(ports: set[int]) -> int:
    """Count this process's established TCP connections to `ports`."""
    own = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        try:
            own.add(os.readlink(descriptor))
        except FileNotFoundError:
            continue  # the descriptor that was used to list the directory
    count = 0
    for line in Path("/proc/self/net/tcp").read_text().splitlines()[1:]:
        _, _, remote, state, *rest = line.split()
        port = int(remote.rpartition(":")[2], 16)
        count += state == _ESTABLISHED and port in ports and f"socket:[{rest[5]}]" in own
    return count


def thread_names() -> list[str]:
    """List this process's threads, except the log thread, which starts with the client's first warning."""
    return [thread.name for thread in threading.enumerate() if thread.name != "raftcoord-logs"]


def _state(ports: set[int]) -> State:
    gc.collect()
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return State(connections(ports), len(thread_names()), pages * os.sysconf("SC_PAGE_SIZE") / 1024)


def pickled(system: str, count: int) -> list[bytes]:
    """Return `count` pickled handles with distinct names."""
    objects = module_of(system)
    kinds = [getattr(objects, kind) for kind in KINDS]
    return [pickle.dumps(kinds[number % len(kinds)](f"handle-{number}")) for number in range(count)]


def growth(system: str, texts: list[bytes], ports: set[int]) -> dict[str, float]:
    """Unpickle handles in this process, and return their resource use and the time that it took."""
    objects = module_of(system)
    objects.Variable("handle-0").set(1)
    with objects.Lock("handle-2"):
        pass
    fresh = _state(ports)
    alive, seconds = [], []
    for _ in range(REPETITIONS):
        began = time.perf_counter()
        handles: list[Any] = [pickle.loads(text) for text in texts]  # noqa: S301 - pickled in `pickled`
        seconds.append(time.perf_counter() - began)
        alive.append(_state(ports))
        handles.clear()
    return {
        "connections": alive[-1].connections,
        "extra threads": alive[-1].threads - fresh.threads,
        "memory per handle": (alive[0].resident_kib - fresh.resident_kib) / len(texts),
        "memory leaked per handle": (alive[-1].resident_kib - alive[1].resident_kib)
        / len(texts)
        / (REPETITIONS - 2),
        "unpickle time per handle": 1e6 * min(seconds) / len(texts),
    }


def measure(client: Any, system: str, count: int) -> dict[str, list[float]]:
    """Run `growth` on a worker, counting connections to the replicas or to Dask's scheduler."""
    if system == "raftcoord":
        addresses = dask.config.get("raftcoord.addresses").split(",")
    else:
        addresses = [client.scheduler.address]
    ports = {int(address.rpartition(":")[2]) for address in addresses}
    found = client.submit(growth, system, pickled(system, count), ports, pure=False).result()
    return {f"handles, {name}": [value] for name, value in found.items()}
