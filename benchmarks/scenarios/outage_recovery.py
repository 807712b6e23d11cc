"""Compares the recovery of many TLS clients after a total outage with their cold start.

In `python -m benchmarks.scenarios.outage_recovery`, clients in several processes connect at once and make one
write each. Then the replicas are killed or paused for longer than the session TTL, while every client tries
another write. Recovery counts from the moment at which the replicas are restarted or resumed, so it includes
their startup and the election.
"""

import argparse
import asyncio
import contextlib
import logging
import multiprocessing
import tempfile
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import uvloop

from benchmarks.harness import report
from benchmarks.harness.clusters import REPLICAS, RaftcoordCluster, raftcoord_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.host import cpu_s
from raftcoord import Admin, aio
from raftcoord.protocol.errors import RaftcoordError

SECTION: Final = "outage-recovery"
OUTAGES: Final = {
    "kill": "all replicas were killed",
    "pause": "all replicas were paused",
    "quorum": "two replicas were killed",
}
SETTLE_S: Final = 3.0
PATIENCE_S: Final = 120


async def _write(client: aio.Client) -> float:
    while True:
        with contextlib.suppress(RaftcoordError):  # the session expires during the outage
            await aio.Variable("recovery", client=client).set(1)
            return time.monotonic()
        await asyncio.sleep(0.01)


async def _serve(pipe: Connection, address: str, token: str, count: int) -> None:
    """On each message, make one write per client, and reply with the times at which they succeeded."""
    clients = [
        aio.Client(address, token=token, set_as_default=False, timeout=PATIENCE_S) for _ in range(count)
    ]
    pipe.send([])
    while await asyncio.to_thread(pipe.recv):
        pipe.send(await asyncio.gather(*map(_write, clients)))


def _run_clients(pipe: Connection, address: str, token: str, count: int) -> None:
    logging.disable(logging.ERROR)
    uvloop.run(_serve(pipe, address, token, count))


def _measure(name: str, pipes: list[Connection], cluster: RaftcoordCluster, pids: list[int]) -> Figure:
    began, replicas_s, clients_s = time.monotonic(), cpu_s(cluster.pids), cpu_s(pids)
    if not all(pipe.poll(PATIENCE_S) for pipe in pipes):
        raise TimeoutError(f"{name}: some clients had no response within {PATIENCE_S} s")
    times = sorted(at - began for pipe in pipes for at in pipe.recv())
    print(
        f"{name}: first {times[0]:.1f} s, median {times[len(times) // 2]:.1f} s, last {times[-1]:.1f} s; "
        f"CPU: replicas {cpu_s(cluster.pids) - replicas_s:.1f} s, clients {cpu_s(pids) - clients_s:.1f} s"
    )
    return Figure(name=name, unit="s", section=SECTION, values=(times[-1],))


def _cause_outage(outage: str, seconds: float, cluster: RaftcoordCluster, pipes: list[Connection]) -> None:
    local, victims = cluster.local, range(outage == "quorum", REPLICAS)
    for index in victims:
        (local.pause if outage == "pause" else local.kill)(index)
    for pipe in pipes:
        pipe.send(True)
    time.sleep(seconds)
    for index in victims:
        if outage == "pause":
            local.resume(index)
        else:
            local.restart(index, wait=False)


def main() -> None:
    """Run the benchmark, and print and save the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=1000)
    parser.add_argument("--processes", type=int, default=4)
    parser.add_argument("--outage-s", type=float, default=15.0)
    parser.add_argument("--outages", nargs="+", choices=OUTAGES, default=list(OUTAGES))
    options = parser.parse_args()
    context = multiprocessing.get_context("spawn")
    with raftcoord_cluster(Path(tempfile.gettempdir())) as cluster, contextlib.ExitStack() as stack:
        token = Admin(cluster.address, secret=cluster.settings["secret"]).add_token("recovery", write=["*"])
        pipes, pids = [], []
        for _ in range(options.processes):
            pipe, other_end = context.Pipe()
            arguments = other_end, cluster.address, token, options.clients // options.processes
            process = context.Process(target=_run_clients, args=arguments)
            process.start()
            other_end.close()
            stack.callback(process.kill)
            pipe.recv()
            pipes.append(pipe)
            pids.append(process.pid or 0)
        for pipe in pipes:
            pipe.send(True)
        figures = [_measure("cold start", pipes, cluster, pids)]
        for outage in options.outages:
            time.sleep(SETTLE_S)
            _cause_outage(outage, options.outage_s, cluster, pipes)
            figures.append(_measure(f"after {OUTAGES[outage]}", pipes, cluster, pids))
    report.save_and_announce(figures, SECTION)


if __name__ == "__main__":
    main()
