"""The HTTP gateways of a run: `raftcoord http` processes, each on its own host."""

import asyncio
import http.client
import sys
import time
from collections.abc import Iterable

from jepsen_tests.hosts.cluster import READY_WAIT_S, Cluster
from jepsen_tests.hosts.replica import POLL_INTERVAL_S, Replica


async def start_gateways(cluster: Cluster, gateways: Iterable[Replica]) -> None:
    """Start gateways with the replicas' current addresses, and wait until they respond.

    Raises:
        TimeoutError: a gateway did not respond in time.
    """
    gateways = [*gateways]
    for gateway in gateways:
        command = ["http", "--listen", gateway.address, "--address", cluster.address]
        # On the run's private network, the clients send their tokens as a proxy that terminates TLS would.
        command += ["--behind-proxy"] if cluster.network else []
        gateway.launch.command = [sys.executable, "-m", "raftcoord.cli", *command]
        gateway.start()
    deadline = time.monotonic() + READY_WAIT_S
    for gateway in gateways:
        while not await asyncio.to_thread(_is_healthy, gateway.address):
            if time.monotonic() > deadline:
                raise TimeoutError(f"gateway {gateway.name} did not start; see {gateway.name}.log")
            await asyncio.sleep(POLL_INTERVAL_S)


async def stop_gateways(gateways: Iterable[Replica]) -> list[str]:
    """Stop gateways with SIGTERM, and return a message for each that did not exit cleanly."""
    gateways = [*gateways]
    codes = await asyncio.gather(*(gateway.stop() for gateway in gateways))
    return [
        f"gateway {gateway.name} exited with code {code} after SIGTERM"
        for gateway, code in zip(gateways, codes, strict=True)
        if code
    ]


def _is_healthy(address: str) -> bool:
    connection = http.client.HTTPConnection(address, timeout=5)
    try:
        connection.request("GET", "/healthz")
        return connection.getresponse().status == http.HTTPStatus.OK
    except OSError:
        return False
    finally:
        connection.close()
