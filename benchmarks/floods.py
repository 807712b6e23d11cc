"""`python -m benchmarks.floods`: how long writes take while strangers flood a port of the leader.

A flood takes CPU time on this machine, whoever is flooded. So the same one goes to a listener that discards
all it gets, in turns with the leader. Ratios are taken within each round.

The floods go only to listeners that this program has started on loopback. Each has a fixed number of
connections, and ends with its turn.
"""

from __future__ import annotations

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

from benchmarks import report
from benchmarks.clusters import RaftcoordCluster, raftcoord_cluster
from benchmarks.figures import Figure, Series, percentile
from raftcoord import Admin, aio
from raftcoord.local.ports import reserve
from raftcoord.protocol.addresses import parse_address
from raftcoord.runtime.tls import client_context

CONNECTIONS: Final = 600  # of a flood at a time; new ones come for those that are closed
ASKERS: Final = 64  # that ask for a page, again and again
HELD_S: Final = 5.0  # so long a listener waits for more
SETTLES_S: Final = 1.0
TLS_SETTLES_S: Final = 3.0  # until the leader has noticed that handshakes stall, and drops connections
DISCARDED: Final = "discarded"


def _client_hello() -> bytes:
    """Return the first message of a TLS handshake."""
    outgoing = ssl.MemoryBIO()
    connection = client_context().wrap_bio(ssl.MemoryBIO(), outgoing)
    with contextlib.suppress(ssl.SSLWantReadError):
        connection.do_handshake()
    return outgoing.read()


Flood: TypeAlias = tuple[bytes, int, str]  # what each connection says, how many there are, and at which port
KINDS: Final[dict[str, Flood]] = {
    "silent connections of clients": (b"", CONNECTIONS, "listen"),
    "silent connections of replicas": (b"", CONNECTIONS, "peer_listen"),
    "silent connections over HTTP": (b"", CONNECTIONS, "ops_listen"),
    "TLS handshakes that stop half-way": (_client_hello(), CONNECTIONS, "listen"),
    "the same at the port for replicas": (_client_hello(), CONNECTIONS, "peer_listen"),
    "half a request": (b"GET /metr", CONNECTIONS, "ops_listen"),
    "`/metrics` again and again": (b"GET /metrics HTTP/1.1\r\n\r\n", ASKERS, "ops_listen"),
}
FLOODS: Final = {name: [kind] for name, kind in KINDS.items()} | {"all of these together": [*KINDS.values()]}


def _flood(floods: Sequence[Flood], doors: Mapping[str, str]) -> None:
    """Keep the connections of these floods open, until the process is ended."""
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
    """Answers a request by the end of the connection, and waits for the rest of anything else."""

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
    """Return how long each of a program's writes took, in order of length."""
    times: list[float] = []
    began = time.perf_counter()
    async with aio.Client(address) as client:
        if (took_s := time.perf_counter() - began) > SETTLES_S:
            print(f"a new client got in after {took_s:.1f} s", flush=True)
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
            raise RuntimeError("the flood has ended early; its message is above")
    return percentile(times, 0.99)


def _terms(cluster: RaftcoordCluster) -> set[int]:
    return {status["term"] for status in cluster.local.statuses().values()}


def _lead_with_http(cluster: RaftcoordCluster, folder: Path, ops_listen: str) -> dict[str, str]:
    """Have the first replica lead, and answer over HTTP; return where it listens."""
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
    """Measure each flood, and print how much longer writes took than with the discarding listener."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--only", default="", help="floods whose names contain this text")
    parser.add_argument("--data-dir", type=Path, default=Path(tempfile.gettempdir()))
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # 1,024 are too few for all together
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
                raise AssertionError(f"the leader did not go on leading: {flood}")
    report.save_and_announce(figures, "floods", options.data_dir)
    for port in ports:
        port.close()


if __name__ == "__main__":
    main()
