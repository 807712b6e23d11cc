"""`raftcoord bench`: a short load test of a running cluster.

Invariants:
  1. It touches only variables under a new, random prefix, so it overwrites nothing and runs can overlap.
  2. The variables are ephemeral. Closing the clients deletes them, and session expiry does so after a crash.
"""

import asyncio
import secrets
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, Final

import click
from rich.console import Console
from rich.progress import Progress

from raftcoord import Admin, aio
from raftcoord.cli.operator import make_admin, make_async_clients, operator_options
from raftcoord.cli.options import CONNECT_TIMEOUT_S, Duration, Size
from raftcoord.cli.output import echo, echo_best_effort
from raftcoord.cli.tables import make_table, table_console
from raftcoord.console.texts import json_text

_PERCENTILES: Final = {"p50_ms": 50, "p90_ms": 90, "p99_ms": 99, "max_ms": 100}
_PROGRESS_INTERVAL_S: Final = 0.2
_BUSY_CPU: Final = 0.85  # in cores; from here on, this process is the bottleneck


@click.command(
    epilog="""\b
Examples:
  raftcoord bench
  raftcoord bench --clients 1 --duration 2s
  raftcoord bench --json | jq .writes.p99_ms"""
)
@click.option("--duration", type=Duration(), default="5s", show_default=True, help="Length of each phase.")
@click.option(
    "--clients",
    type=click.IntRange(1, 1000),
    default=50,
    show_default=True,
    help="Number of connections, each with one call in flight.",
)
@click.option(
    "--value-bytes",
    type=Size(0, 1_000_000),
    default=256,
    show_default=True,
    help="Size of each value.",
)
@click.option("--prefix", default="bench/", show_default=True, help="Name prefix of the temporary variables.")
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON.")
@operator_options
def bench(duration: float, clients: int, value_bytes: int, prefix: str, as_json: bool) -> None:
    """Measure throughput, latency and fsync latency.

    Runs a phase of writes and a phase of linearizable reads, as fast as the cluster responds. This slows down
    other clients. Each connection uses one ephemeral variable with a random name under --prefix, which is
    deleted afterward.
    """
    if duration <= 0:
        raise click.BadParameter("must be greater than 0", param_hint="'--duration'")
    prefix = f"{prefix}{secrets.token_hex(8)}/"
    load = _run(make_async_clients(clients), make_admin(), prefix, bytes(value_bytes), duration)
    results = {"clients": clients, "value_bytes": value_bytes, **asyncio.run(load)}
    if as_json:
        echo(json_text(results))
    else:
        print_results(results)


async def _run(
    clients: Sequence[aio.Client], admin: Admin, prefix: str, value: bytes, duration_s: float
) -> dict[str, Any]:
    try:
        await _run_all([partial(client.connect, timeout=CONNECT_TIMEOUT_S) for client in clients])
        variables = [aio.Variable(f"{prefix}{n}", client=client) for n, client in enumerate(clients)]
        sets = [partial(variable.set, value, ephemeral=True) for variable in variables]
        before = await asyncio.to_thread(admin.statuses)
        writes = await _run_phase("writes", sets, duration_s)
        after = await asyncio.to_thread(admin.statuses)
        # With a default, a read does not block if its variable was lost with an expired session.
        reads = await _run_phase("reads", [partial(each.get, default=None) for each in variables], duration_s)
    finally:
        await asyncio.gather(*(client.close() for client in clients))
    return {"writes": writes, "reads": reads, "replicas": fsync_latencies(before, after)}


async def _run_all(functions: Sequence[Callable[[], Awaitable[object]]]) -> None:
    """Run the functions concurrently. The first error cancels the others, and is raised."""
    tasks = [asyncio.ensure_future(function()) for function in functions]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _run_phase(
    name: str, calls: Sequence[Callable[[], Awaitable[object]]], duration_s: float
) -> dict[str, float]:
    """Repeat each call for `duration_s`, and at least once. Return the throughput and latencies."""
    latencies_ms = Counter[float]()  # rounded, so that memory does not grow with the number of calls
    console = Console(stderr=True)
    progress = Progress(console=console, transient=True, auto_refresh=False, disable=not console.is_terminal)
    bar = progress.add_task(name, total=duration_s)
    if not console.is_terminal:
        echo_best_effort(f"Measuring {name} for {duration_s:g} s", sys.stderr)
    started = shown = time.perf_counter()
    cpu_before_s = time.process_time()

    async def repeat(call: Callable[[], Awaitable[object]]) -> None:
        nonlocal shown
        now = started
        while now - started < duration_s:
            sent = time.perf_counter()
            await call()
            now = time.perf_counter()
            latencies_ms[round(1000 * (now - sent), 2)] += 1
            if now - shown > _PROGRESS_INTERVAL_S:
                shown = now
                progress.update(bar, completed=now - started, refresh=True)

    with progress:
        await _run_all([partial(repeat, call) for call in calls])
    elapsed_s = time.perf_counter() - started
    return {
        "calls": latencies_ms.total(),
        "per_second": round(latencies_ms.total() / elapsed_s, 1),
        **percentiles(latencies_ms),
        "client_cpu": round((time.process_time() - cpu_before_s) / elapsed_s, 2),
    }


def percentiles(latencies_ms: Counter[float]) -> dict[str, float]:
    """Return the nearest-rank percentiles of a non-empty histogram."""
    ordered, total = sorted(latencies_ms), latencies_ms.total()
    ranks = list(zip(ordered, accumulate(latencies_ms[each] for each in ordered), strict=True))
    return {
        key: next(latency for latency, rank in ranks if 100 * rank >= percent * total)
        for key, percent in _PERCENTILES.items()
    }


def fsync_latencies(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return each replica's fsync count and mean latency between two results of `Admin.statuses`.

    Both are None for a replica that did not report them, or whose counters were reset by a restart.
    """
    rows = []
    for address, last in after.items():
        first = before.get(address)
        row = {"address": address, "name": None, "role": None, "fsyncs": None, "fsync_mean_ms": None}
        if isinstance(last, dict):
            row |= {"name": last["name"], "role": last["role"]}
            if isinstance(first, dict) and first["uptime_s"] <= last["uptime_s"]:
                count, total_s = (
                    last["counters"].get(key, 0) - first["counters"].get(key, 0)
                    for key in ("syncs", "sync_seconds")
                )
                if count > 0 and total_s >= 0:
                    row |= {"fsyncs": count, "fsync_mean_ms": round(1000 * total_s / count, 3)}
        rows.append(row)
    return rows


def print_results(results: Mapping[str, Any]) -> None:
    """Print a table of the phases and a table of the replicas."""
    phases = {name: results[name] for name in ("writes", "reads")}
    load = make_table(("phase", "throughput", *(key.removesuffix("_ms") for key in _PERCENTILES)))
    for name, phase in phases.items():
        load.add_row(name, f"{phase['per_second']:,.0f}/s", *(f"{phase[k]:,.2f} ms" for k in _PERCENTILES))
    disks = make_table(("replica", "role", "fsyncs", "mean fsync"))
    for row in results["replicas"]:
        cells = (f"{row['fsyncs']:,}", f"{row['fsync_mean_ms']:,.2f} ms") if row["fsyncs"] else ("-", "-")
        disks.add_row(row["name"] or row["address"], row["role"] or "no status", *cells)
    console = table_console()
    console.print(f"clients: {results['clients']:,}   value size: {results['value_bytes']:,} B\n")
    console.print(load)
    console.print()
    console.print(disks)
    if limited := [name for name, phase in phases.items() if phase["client_cpu"] >= _BUSY_CPU]:
        console.print(
            f"\nThis command's own CPU limited the {' and '.join(limited)}. To load the cluster fully, run "
            "several at once."
        )
