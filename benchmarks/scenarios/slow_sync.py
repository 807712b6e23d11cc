"""Writes and reads on a slower disk: `strace` delays every sync of raftcoord and of etcd.

Invariants:
  1. Only syncs stop in the tracer. A seccomp filter lets all other system calls run at full speed.
  2. Each system gets its load as in `side_by_side.py`, from one generator process for each job.
  3. The run fails if writes are faster than the delay, because the system then syncs in another way.
"""

import contextlib
import itertools
import os
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from benchmarks.harness import host
from benchmarks.harness.cases import SYNC, sets_from
from benchmarks.harness.figures import OWN, Figure, Load, Series, run_sections
from benchmarks.harness.generator import Generator, Job
from benchmarks.harness.h2load import H2load
from benchmarks.systems.servers import Servers
from benchmarks.systems.system import System
from benchmarks.systems.zones import Addresses, Members, in_zones

SECTION: Final = "slow-sync"
DELAY_MS: Final = 2
CONNECTIONS: Final = 100
_SYNCS: Final = "fsync,fdatasync"
# With --daemonize, the server is the direct child, so killing it also ends the tracer.
_TRACER: Final = (
    *("strace", "--daemonize", "--follow-forks", "--seccomp-bpf", f"--output={os.devnull}"),
    *(f"--trace={_SYNCS}", f"--inject={_SYNCS}:delay_exit={DELAY_MS}ms"),
)


def _slowed(members: Members) -> Members:
    def run(servers: Servers, clients: Addresses, peers: Addresses, far: Addresses) -> None:
        servers.launcher = _TRACER
        members.run(servers, clients, peers, far)

    return replace(members, run=run)


def _delayed_sync_ms(folder: Path) -> float:
    """Return the time of a sync under the tracer, which adds its own overhead to the delay."""
    program = "import runpy, sys; print(runpy.run_path(sys.argv[1])['sync_ms'](sys.argv[2]))"
    return float(subprocess.check_output([*_TRACER, sys.executable, "-c", program, host.__file__, folder]))


def _run_together(*jobs: Job) -> list[Load]:
    with contextlib.ExitStack() as stack:
        generators: list[Generator | H2load] = []
        for job in jobs:
            generators.append(H2load(job) if job.use_h2load else Generator(job))
            stack.callback(generators[-1].kill)
            generators[-1].wait_ready()
        for generator in generators:
            generator.start()
        return [generator.result() for generator in generators]


def _round(system: System, seconds: float, folder: Path) -> Iterator[tuple[str, str, float]]:
    """Yield the name, unit and value of each figure."""
    assert system.members is not None
    yield f"{SYNC}, without the delay", "ms", host.sync_ms(folder)
    yield f"{SYNC}, with the delay", "ms", _delayed_sync_ms(folder)
    with in_zones(system.name, _slowed(system.members), folder) as cluster:
        write = Job(
            system=system.name,
            address=cluster.address,
            measure="set",
            connections=1,
            seconds=seconds,
            key_prefix="written",
            use_h2load=system.name == "etcd",
        )
        read = replace(write, measure="get", key_prefix="read")
        [alone] = _run_together(write)
        if alone.median_ms < DELAY_MS:
            raise RuntimeError(f"a write to {system.name} took {alone.median_ms:.2f} ms, less than the delay")
        yield f"{sets_from(1)}, median", "ms", alone.median_ms
        yield f"{sets_from(1)}, p99", "ms", alone.p99_ms
        [many] = _run_together(replace(write, connections=CONNECTIONS))
        yield sets_from(CONNECTIONS), "/s", many.per_second
        yield "linearizable reads, 1 connection, median", "ms", _run_together(read)[0].median_ms
        yield "the same reads beside one writer, median", "ms", _run_together(read, write)[0].median_ms


def _figures(systems: Iterable[System], rounds: int, seconds: float, folder: Path) -> Iterator[Figure]:
    compared = [system for system in systems if system.name in (OWN, "etcd")]
    results: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for _, system in itertools.product(range(rounds), compared):
        for name, unit, value in _round(system, seconds, folder):
            results[name, unit][system.name].append(value)
    for (name, unit), values in results.items():
        others = {other: Series(values=tuple(values[other])) for other in values if other != OWN}
        yield Figure(name=name, unit=unit, section=SECTION, values=tuple(values[OWN]), others=others)


def measure(
    sections: set[str],
    systems: Iterable[System],
    *,
    rounds: int,
    seconds: float,
    folder: Path,
    say: Callable[[str], None],
) -> Iterator[Figure]:
    """Yield the figures if the section is selected."""
    if SECTION in sections and shutil.which("strace") is None:
        say(f"Skipping {SECTION}, because strace is not installed. To install it: apt-get install strace")
        return iter(())
    return run_sections({SECTION: _figures(systems, rounds, seconds, folder)}, sections, say)
