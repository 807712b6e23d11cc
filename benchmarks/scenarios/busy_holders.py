"""Whether a busy holder keeps its lock, how soon a killed holder's lock is free, and what the keeper costs.

Invariants:
  1. A lock counts as kept only if no waiting client got it during the pause, and its release succeeded.
  2. A holder is killed right after it has acquired its lock, when most of its TTL is left.
  3. The rows run concurrently, because they mostly wait. None starts before all processes have connected.
"""

import contextlib
import json
import math
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from importlib import import_module, metadata
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.clusters import raftcoord_cluster
from benchmarks.harness.figures import OWN, Figure, Series, run_sections
from benchmarks.harness.host import keeper_of, proportional_bytes, scheduled_s
from benchmarks.systems import locks, postgresql

SECTION: Final = "busy-holders"
COSTS: Final = "keeper"
PAUSE_S: Final = 45.0
SHORT_TTL_S: Final = 2
DEFAULT_TTL_S: Final = 10
SETTLE_S: Final = 16.0  # a client opens its standby connections during its first 15 s
IDLE_S: Final = 30.0
_QUEUED_AFTER_S: Final = 0.2  # time for a waiting client's request to arrive


@dataclass(frozen=True, slots=True)
class _Row:
    """One setup. `fault` runs during the pause, just before the other holder is killed."""

    kind: str
    address: str
    options: dict[str, Any] = field(default_factory=dict)
    fault: Callable[[], None] = lambda: None


class _Holder:
    """A process of `systems/locks.py`, which is killed when `stack` closes."""

    def __init__(self, stack: contextlib.ExitStack, row: _Row, name: str) -> None:
        self.process = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-m", locks.__name__, row.kind, row.address, name, json.dumps(row.options)],
                cwd=Path(__file__).parents[2],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
        )
        stack.callback(self.process.kill)

    def send(self, command: str | float) -> None:
        print(command, file=self.process.stdin, flush=True)

    def wait(self) -> float:
        """Wait for the next response, and return its time."""
        assert self.process.stdout is not None
        if not (line := self.process.stdout.readline()):
            raise RuntimeError(f"a lock holder exited with code {self.process.wait()}")
        return float(line)

    def run(self, command: str) -> float:
        self.send(command)
        return self.wait()


def _measure_row(row: _Row, holders: list[_Holder], pause_s: float) -> tuple[float, float]:
    """Return for how much of the pause the lock was kept, and how long after a kill a lock was free."""
    busy, busy_rival, killed, killed_rival = holders
    paused_at = busy.run("acquire")
    busy.send(pause_s)
    busy_rival.send("acquire")
    time.sleep(pause_s / 3)
    killed.run("acquire")
    killed_rival.send("acquire")
    time.sleep(_QUEUED_AFTER_S)
    row.fault()
    killed_at = time.monotonic()
    killed.process.kill()
    free_after_s = killed_rival.wait() - killed_at
    resumed_at = busy.wait()
    is_released = math.isfinite(busy.run("release"))
    taken_at = busy_rival.wait()
    if is_released and taken_at > resumed_at:
        return pause_s, free_after_s
    return min(taken_at - paused_at, math.nextafter(pause_s, 0)), free_after_s


def _rows(stack: contextlib.ExitStack, folder: Path, say: Callable[[str], None]) -> dict[str, _Row]:
    steady, failing = (stack.enter_context(raftcoord_cluster(folder)) for _ in range(2))
    dask = stack.enter_context(
        import_module("distributed").LocalCluster(
            n_workers=0, scheduler_port=0, dashboard_address="127.0.0.1:0"
        )
    )
    kept = {"session_ttl": SHORT_TTL_S}
    rows = {
        OWN: _Row(OWN, steady.address),
        f"{OWN}, `pause_max=0`": _Row(OWN, steady.address, {"pause_max": 0}),
        f"{OWN}, TTL of {SHORT_TTL_S} s": _Row(OWN, steady.address, kept),
        "the same, and the leader is killed": _Row(
            OWN, failing.address, kept, lambda: failing.local.kill(failing.local.leader())
        ),
        f"Dask {metadata.version('distributed')}": _Row("dask", dask.scheduler_address),
    }
    if reason := postgresql.skip_reason():
        say(f"Skipping PostgreSQL, because {reason}")
    else:
        server = stack.enter_context(postgresql.postgresql_cluster(folder, standbys=0))
        rows[f"PostgreSQL {server.version} advisory lock, unreplicated"] = _Row("postgresql", server.address)
    return rows


def _side_by_side(folder: Path, say: Callable[[str], None]) -> Iterator[Figure]:
    # The stack closes first, so that an interrupt ends the holders for which the threads wait.
    with ThreadPoolExecutor(8) as threads, contextlib.ExitStack() as stack:
        rows = _rows(stack, folder, say)
        holders: dict[str, list[_Holder]] = {title: [] for title in rows}
        for number, (title, row) in enumerate(rows.items()):
            for name in ("busy", "busy", "killed", "killed"):  # one by one, or a short TTL might run out
                holders[title].append(_Holder(stack, row, f"{name}{number}"))
                holders[title][-1].wait()
        futures = {
            title: threads.submit(_measure_row, rows[title], holders[title], PAUSE_S) for title in rows
        }
        results = {title: future.result() for title, future in futures.items()}
    names = (f"a holder keeps the GIL for {PAUSE_S:g} s", "a killed holder's lock is free after")
    for column, name in enumerate(names):
        yield Figure(
            name=name,
            unit="s",
            section=SECTION,
            values=(results[OWN][column],),
            others={title: Series(values=(each[column],)) for title, each in results.items() if title != OWN},
            details={"pause_s": PAUSE_S},
        )


def _costs(folder: Path) -> Iterator[Figure]:
    """Compare idle lock holders with and without a keeper. With the short TTL, the keeper loads at once."""
    with contextlib.ExitStack() as stack:
        address = stack.enter_context(raftcoord_cluster(folder)).address
        pids: dict[tuple[int, str], int] = {}
        for ttl_s in (SHORT_TTL_S, DEFAULT_TTL_S):
            for role, pause_max in (("plain", 0), ("kept", None)):
                row = _Row(OWN, address, {"session_ttl": ttl_s, "pause_max": pause_max})
                holder = _Holder(stack, row, f"{role}{ttl_s}")
                holder.wait()
                holder.run("acquire")
                pids[ttl_s, role] = holder.process.pid
        time.sleep(SETTLE_S)
        for ttl_s in (SHORT_TTL_S, DEFAULT_TTL_S):
            if (keeper := keeper_of(pids[ttl_s, "kept"])) is None:
                raise RuntimeError("a lock holder has no keeper")
            pids[ttl_s, "keeper"] = keeper
        before_s = {key: scheduled_s(pid) for key, pid in pids.items()}
        time.sleep(IDLE_S)
        share = {key: (scheduled_s(pid) - before_s[key]) / IDLE_S for key, pid in pids.items()}
        keeper_key, asleep_key = (SHORT_TTL_S, "keeper"), (DEFAULT_TTL_S, "keeper")
        rows = [
            ("proportional memory (PSS) while asleep", proportional_bytes(pids[asleep_key]) / 1e6, "MB"),
            ("proportional memory (PSS) once loaded", proportional_bytes(pids[keeper_key]) / 1e6, "MB"),
            ("CPU time to load", before_s[keeper_key] - SETTLE_S * share[keeper_key], "s"),
            ("idle CPU, share of a core", 100 * max(share[key] for key in pids if "keeper" in key), "%"),
        ]
    for ttl_s in (SHORT_TTL_S, DEFAULT_TTL_S):
        added = share[ttl_s, "kept"] - share[ttl_s, "plain"]
        rows.append((f"idle CPU added to the client, TTL of {ttl_s} s", 100 * added, "%"))
    for name, value, unit in rows:
        yield Figure(name=name, unit=unit, section=COSTS, values=(value,))


def measure(sections: set[str], *, folder: Path, say: Callable[[str], None]) -> Iterator[Figure]:
    """Yield the figures of the selected sections. The first has the seconds for which a lock was kept."""
    return run_sections({SECTION: _side_by_side(folder, say), COSTS: _costs(folder)}, sections, say)
