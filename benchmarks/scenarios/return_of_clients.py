"""Measures how long many clients take to reconnect after a failover.

In `python -m benchmarks.scenarios.return_of_clients`, each client uses TLS and holds a lock. When the leader
is killed, all clients move to the new leader at once. A client counts as reconnected when it has released its
lock, which fails if its session expired. During the first 30 s, some clients have no standby connection yet
(see `raftcoord/client/net/standby.py`).

All clients share one process, and a handshake costs them as much CPU time as it costs the replica, so run
this on an idle machine.
"""

import argparse
import asyncio
import contextlib
import tempfile
import time
from pathlib import Path
from typing import Final

import uvloop

from benchmarks.harness.clusters import RaftcoordCluster, raftcoord_cluster
from benchmarks.harness.host import cpu_s
from raftcoord import Admin, aio
from raftcoord.protocol.errors import RaftcoordError

AT_ONCE: Final = 20  # concurrent connection attempts during setup
PATIENCE: Final = "500s"


async def _measure_reconnects(
    cluster: RaftcoordCluster, token: str, count: int, ttl: str, idle_s: float
) -> tuple[list[float], float]:
    """Return the reconnect times of the clients that kept their sessions, and the survivors' CPU time."""
    places = asyncio.Semaphore(AT_ONCE)
    async with contextlib.AsyncExitStack() as stack:

        async def hold(number: int) -> aio.Lock:
            client = aio.Client(cluster.address, token=token, set_as_default=False, session_ttl=ttl)
            async with places:
                lock = aio.Lock(f"return/{number}", await stack.enter_async_context(client))
                await lock.acquire()
            return lock

        async def release(lock: aio.Lock) -> float | None:
            try:
                await lock.release(PATIENCE)
            except RaftcoordError:
                return None
            return time.monotonic() - began

        locks = await asyncio.gather(*map(hold, range(count)))
        await asyncio.sleep(idle_s)
        leader = await asyncio.to_thread(cluster.local.leader)
        began = time.monotonic()
        await asyncio.to_thread(cluster.local.kill, leader)
        began_cpu_s = cpu_s(cluster.pids)
        times = await asyncio.gather(*map(release, locks))
        used_s = cpu_s(cluster.pids) - began_cpu_s
    return sorted(each for each in times if each is not None), used_s


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=1000)
    parser.add_argument("--session-ttl", default="10s")
    parser.add_argument("--idle-s", type=float, default=45.0, help="seconds to wait before the failover")
    parser.add_argument("--data-dir", type=Path, default=Path(tempfile.gettempdir()))
    options = parser.parse_args()
    count, ttl = options.clients, options.session_ttl
    with raftcoord_cluster(options.data_dir, limits={"connections_max": count}) as cluster:
        token = Admin(cluster.address, secret=cluster.settings["secret"]).add_token("return", write=["*"])
        times, used_s = uvloop.run(_measure_reconnects(cluster, token, count, ttl, options.idle_s))
    print(f"{len(times)} of {count} clients kept their session (TTL {ttl})")
    print(f"the surviving replicas used {used_s:.1f} s of CPU time")
    if times:
        print(f"reconnect time: median {times[len(times) // 2]:.1f} s, maximum {times[-1]:.1f} s")


if __name__ == "__main__":
    main()
