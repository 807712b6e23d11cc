"""Measures write latency while unauthenticated clients flood one of the leader's ports.

A flood uses CPU on this machine whatever its target. So `python -m benchmarks.scenarios.floods` alternates
between the leader and a baseline listener that discards everything, and computes ratios within each round.

Floods go only to listeners that this program has started on loopback. Each flood has a fixed number of
connections, and stops when its measurement ends.
"""

import argparse
import asyncio
import contextlib
import multiprocessing
import resource
import selectors
import socket
import ssl
import tempfile
import time
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Final, TypeAlias

import uvloop

from benchmarks.harness import report
from benchmarks.harness.clusters import RaftcoordCluster, raftcoord_cluster
from benchmarks.harness.figures import Figure, Series, percentile
from raftcoord import Admin, aio
from raftcoord.local.ports import reserve
from raftcoord.protocol.addresses import parse_address
from raftcoord.runtime.tls import client_context

CONNECTIONS: Final = 600  # concurrent connections per flood; closed ones are replaced
ASKERS: Final = 64  # concurrent clients that poll `/metrics`
HELD_S: Final = 5.0  # how long the baseline listener keeps a connection open
SETTLES_S: Final = 1.0
TLS_SETTLES_S: Final = 3.0  # time for the leader to notice the stalled handshakes and drop connections
DISCARDED: Final = "discarded"


def _client_hello() -> bytes:
    """Return a TLS ClientHello."""
    outgoing = ssl.MemoryBIO()
    connection = client_context().wrap_bio(ssl.MemoryBIO(), outgoing)
    with contextlib.suppress(ssl.SSLWantReadError):
        connection.do_handshake()
    return outgoing.read()


# the payload, the number of connections, and the port's setting name
Flood: TypeAlias = tuple[bytes, int, str]
KINDS: Final[dict[str, Flood]] = {
    "idle connections, client port": (b"", CONNECTIONS, "listen"),
    "idle connections, peer port": (b"", CONNECTIONS, "peer_listen"),
    "idle connections, ops port": (b"", CONNECTIONS, "ops_listen"),
    "stalled TLS handshakes, client port": (_client_hello(), CONNECTIONS, "listen"),
    "stalled TLS handshakes, peer port": (_client_hello(), CONNECTIONS, "peer_listen"),
    "incomplete HTTP requests": (b"GET /metr", CONNECTIONS, "ops_listen"),
    "`/metrics` polling": (b"GET /metrics HTTP/1.1\r\n\r\n", ASKERS, "ops_listen"),
}
FLOODS: Final = {name: [kind] for name, kind in KINDS.items()} | {"all floods combined": [*KINDS.values()]}


def _flood(floods: Sequence[Flood], doors: Mapping[str, str]) -> None:
    """Keep the floods' connections open, reconnecting as needed, until the process is killed."""
    selector = selectors.DefaultSelector()

    def connect(said: bytes, door: str) -> None:
        one = socket.socket()
        one.setblocking(False)
        one.connect_ex(parse_address(doors[door]))
        selector.register(one, selectors.EVENT_READ | selectors.EVENT_WRITE, (said, door))

    for said, count, door in floods:
        for _ in range(count):
            connect(said, door)
    while True:
        for key, events in selector.select():
            one: socket.socket = key.fileobj  # type: ignore[assignment]
            with contextlib.suppress(OSError):
                if events & selectors.EVENT_WRITE:
                    one.send(key.data[0])
                    selector.modify(one, selectors.EVENT_READ, key.data)
                    continue
                if one.recv(1 << 20):
                    continue
            selector.unregister(one)
            one.close()
            connect(*key.data)


class _Discarding(asyncio.Protocol):
    """The baseline listener: closes a connection after a complete HTTP request, or after `HELD_S`."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        asyncio.get_running_loop().call_later(HELD_S, transport.close)

    def data_received(self, data: bytes) -> None:
        if data.endswith(b"\r\n\r\n"):
            self._transport.close()


def _discard(addresses: Sequence[str]) -> None:
    async def serve() -> None:
        loop = asyncio.get_running_loop()
        servers = [await loop.create_server(_Discarding, *parse_address(each)) for each in addresses]
        await servers[0].serve_forever()

    uvloop.run(serve())


@contextlib.contextmanager
def _running(function: object, *arguments: object) -> Iterator[BaseProcess]:
    process = multiprocessing.get_context("spawn").Process(target=function, args=arguments, daemon=True)  # type: ignore[arg-type]
    process.start()
    try:
        yield process
    finally:
        process.kill()
        process.join()


async def _writes_ms(address: str, seconds: float) -> list[float]:
    """Write for `seconds`, and return the sorted latencies."""
    times: list[float] = []
    began = time.perf_counter()
    async with aio.Client(address) as client:
        if (took_s := time.perf_counter() - began) > SETTLES_S:
            print(f"a new client took {took_s:.1f} s to connect", flush=True)
        variable = aio.Variable("flooded", client=client)
        await variable.set(0)
        ends = time.perf_counter() + seconds
        while (began := time.perf_counter()) < ends:
            await variable.set(len(times))
            times.append(1000 * (time.perf_counter() - began))
    return sorted(times)


def _p99_ms(cluster: RaftcoordCluster, doors: Mapping[str, str], flood: str, seconds: float) -> float:
    with _running(_flood, FLOODS[flood], doors) as flooding:
        is_tls = any(said.startswith(b"\x16") for said, _, _ in FLOODS[flood])
        time.sleep(TLS_SETTLES_S if is_tls else SETTLES_S)
        times = uvloop.run(_writes_ms(cluster.address, seconds))
        if not flooding.is_alive():
            raise RuntimeError("the flood process exited early; see its output above")
    return percentile(times, 0.99)


def _terms(cluster: RaftcoordCluster) -> set[int]:
    return {status["term"] for status in cluster.local.statuses().values()}


def _lead_with_http(cluster: RaftcoordCluster, folder: Path, ops_listen: str) -> dict[str, str]:
    """Enable the first replica's ops port, make the replica the leader, and return its addresses."""
    [path] = folder.glob("*/replica-0/config.toml")
    path.write_text(
        path.read_text("utf-8").replace('ops_listen = ""', f'ops_listen = "{ops_listen}"'), "utf-8"
    )
    cluster.local.restart(0)
    cluster.local.wait_ready()
    settings = tomllib.loads(path.read_text("utf-8"))
    Admin(cluster.address, secret=settings["secret"]).lead_member(settings["name"])
    return {
        "listen": settings["listen"],
        "peer_listen": settings["peers"][settings["name"]],
        "ops_listen": ops_listen,
    }


def main() -> None:
    """Run each flood, and print the write latency relative to the baseline."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--only", default="", help="run only the floods whose names contain this text")
    parser.add_argument("--data-dir", type=Path, default=Path(tempfile.gettempdir()))
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # 1,024 is too few for all floods
    ports = reserve([0] * 4)
    ops, *discarding = (port.address for port in ports)
    figures = []
    with (
        tempfile.TemporaryDirectory(dir=options.data_dir) as folder,
        raftcoord_cluster(Path(folder)) as cluster,
        _running(_discard, discarding),
    ):
        leader = _lead_with_http(cluster, Path(folder), ops)
        targets = dict(zip(leader, discarding, strict=True)), leader
        cluster.local.wait_ready()
        terms = _terms(cluster)
        for flood in (name for name in FLOODS if options.only in name):
            pairs = [
                [_p99_ms(cluster, doors, flood, options.seconds) for doors in targets]
                for _ in range(options.rounds)
            ]
            discarded, flooded = zip(*pairs, strict=True)
            others = {DISCARDED: Series(values=discarded)}
            figures.append(Figure(name=flood, unit="ms", section="floods", values=flooded, others=others))
            print(report.text(figures[-1:], "").strip(), flush=True)
            if not _terms(cluster) <= terms:
                raise AssertionError(f"the leader changed during the flood: {flood}")
    report.save_and_announce(figures, "floods", options.data_dir)
    for port in ports:
        port.close()


if __name__ == "__main__":
    main()
