"""Measures the overhead of tokens and TLS: `python -m benchmarks.scenarios.encryption`.

Two clusters alternate: one uses plaintext, and the other encrypts all traffic, including peer traffic. Ratios
are computed within each round. The cost of a new connection is the replica's CPU time for the handshake and
authentication, minus its idle use. OpenSSL's share depends on its version and on the key exchange curve that
the machine prefers, so it is also measured separately.
"""

import argparse
import contextlib
import os
import ssl
import statistics
import tempfile
import time
from pathlib import Path
from typing import Final
from unittest import mock

from benchmarks.harness.clusters import RaftcoordCluster, raftcoord_cluster
from benchmarks.harness.generator import Generator, Job
from benchmarks.harness.host import cpu_s
from raftcoord import Admin
from raftcoord.admin.observer import ReplicaConnection
from raftcoord.client.token_source import TOKEN_ENVIRONMENT, TokenSource
from raftcoord.protocol.authentication import Credential
from raftcoord.runtime.tls import _build_contexts, _generate_self_signed, client_context

ROUNDS: Final = 5
SECONDS: Final = 5.0
CONNECTIONS: Final = 200  # per round
LOADS: Final = {"100 connections, 1 call each": (100, 1), "4 connections, 25 calls each": (4, 25)}


def _certificate(folder: Path) -> dict[str, str]:
    """Return settings that make local replicas use TLS, with one shared certificate."""
    paths = {name: folder / f"{name}.pem" for name in ("tls_cert", "tls_key")}
    for path, data in zip(paths.values(), _generate_self_signed(), strict=True):
        path.write_bytes(data)
    return {name: str(path) for name, path in paths.items()} | {"tls_ca": str(paths["tls_cert"])}


def _operations_per_s(cluster: RaftcoordCluster, token: str, connections: int, in_flight: int) -> float:
    job = Job(
        system="raftcoord",
        address=cluster.address,
        measure="set",
        connections=connections,
        in_flight=in_flight,
        seconds=SECONDS,
    )
    with mock.patch.dict(os.environ, {TOKEN_ENVIRONMENT: token}):
        generator = Generator(job)
    generator.wait_ready()
    generator.start()
    load = generator.result()
    return load.operations / load.seconds


def _connection_ms(cluster: RaftcoordCluster, credential: Credential | None) -> float:
    """Return the replica's CPU time per new connection."""
    address, pid = cluster.local.addresses[0], cluster.pid(0)
    ReplicaConnection(address, credential=credential).close()
    began, began_cpu_s = time.monotonic(), cpu_s([pid])
    time.sleep(1)
    idle_share = (cpu_s([pid]) - began_cpu_s) / (time.monotonic() - began)
    began, began_cpu_s = time.monotonic(), cpu_s([pid])
    for _ in range(CONNECTIONS):
        ReplicaConnection(address, credential=credential).close()
    used_s = cpu_s([pid]) - began_cpu_s - idle_share * (time.monotonic() - began)
    return 1000 * used_s / CONNECTIONS


def _handshake_ms() -> float:
    """Return the CPU time that OpenSSL needs for the server side of a handshake."""
    accepting, _ = _build_contexts(b"", b"", b"")
    used_s = 0.0
    for _ in range(CONNECTIONS):
        to_replica, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = client_context().wrap_bio(to_client, to_replica)
        replica = accepting.wrap_bio(to_replica, to_client, server_side=True)
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
        began_s = time.thread_time()
        with contextlib.suppress(ssl.SSLWantReadError):
            replica.do_handshake()
        used_s += time.thread_time() - began_s
        client.do_handshake()
        began_s = time.thread_time()
        replica.do_handshake()
        used_s += time.thread_time() - began_s
    return 1000 * used_s / CONNECTIONS


def main() -> None:
    """Run the benchmark and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data-dir", type=Path, default=Path(tempfile.gettempdir()))
    with (
        tempfile.TemporaryDirectory(prefix="encryption-", dir=parser.parse_args().data_dir) as directory,
        raftcoord_cluster(Path(directory)) as plain,
        raftcoord_cluster(Path(directory), **_certificate(Path(directory))) as encrypted,
    ):
        token = Admin(encrypted.address, secret=encrypted.settings["secret"]).add_token("load", write=["*"])
        for name, load in LOADS.items():
            ratios = []
            for _ in range(ROUNDS):
                without = _operations_per_s(plain, "", *load)
                ratios.append(_operations_per_s(encrypted, token, *load) / without)
            shown = " ".join(f"{ratio:.2f}" for ratio in sorted(ratios))
            print(f"{name}: {statistics.median(ratios):.2f} of plaintext throughput ({shown})", flush=True)
        credential = TokenSource(token).find()
        rounds = [
            (_connection_ms(encrypted, credential), _handshake_ms(), _connection_ms(plain, None))
            for _ in range(ROUNDS)
        ]
        with_tls, handshake, without_tls = (statistics.median(each) for each in zip(*rounds, strict=True))
        print(f"CPU time per new connection: {with_tls:.2f} ms with TLS, {without_tls:.2f} ms in plaintext")
        print(f"OpenSSL's handshake accounts for {handshake:.2f} ms on this machine")


if __name__ == "__main__":
    main()
