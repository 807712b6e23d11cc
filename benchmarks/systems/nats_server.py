"""NATS JetStream: three servers, with a key-value bucket and a work queue that have three replicas each.

Only writes are measured on the bucket, because NATS's reads are not linearizable. It has no locks.

Invariants:
  1. `NATS` syncs every write, as raftcoord does. `NATS_LAZY` has the server's default, which is weaker.
  2. The bucket, the queue and its consumer are separate Raft groups. The first server leads all of them, so
     that a client talks to the leader, and one fault makes every group elect a new leader.
  3. `NATS_RAW` has the servers of `NATS`. Its driver does the least that a client can do, as `h2load` does
     for etcd, and so shows how much the official Python client costs.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import json
import secrets
import shutil
import subprocess
from dataclasses import replace
from functools import partial
from typing import Any, Final

from benchmarks.systems.servers import Servers, is_listening
from benchmarks.systems.system import Step, System
from benchmarks.systems.zones import ZONES, Addresses, Members, in_zones
from raftcoord.protocol.addresses import parse_address

BUCKET: Final = "keys"
QUEUE: Final = "jobs"  # the stream, and its subject
CONSUMER: Final = "workers"
TIMEOUT_S: Final = 30.0
_SETUP_TIMEOUT_S: Final = 1.0  # a request that arrives during an election gets no response
_LEADER: Final = "n0"
_GROUPS: Final = (("STREAM", f"KV_{BUCKET}"), ("STREAM", QUEUE), ("CONSUMER", f"{QUEUE}.{CONSUMER}"))


def _version() -> str | None:
    binary = shutil.which("nats-server")
    if binary is None or importlib.util.find_spec("nats") is None:
        return None
    output = subprocess.run([binary, "--version"], capture_output=True, text=True, check=True).stdout
    version = output.strip().rpartition(" v")[2]
    can_place_leaders = [int(part) for part in version.split(".")[:2]] >= [2, 11]
    return version if can_place_leaders else None


def _run_servers(
    jetstream: dict[str, str], servers: Servers, clients: Addresses, peers: Addresses, far: Addresses
) -> None:
    for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
        settings = {
            "server_name": f"n{number}",
            "listen": client,
            "jetstream": {"store_dir": str(servers.folder / f"n{number}"), **jetstream},
            "cluster": {"name": "bench", "listen": peer, "routes": [f"nats://{each}" for each in far]},
        }
        config = servers.folder / f"n{number}.conf"
        config.write_text(json.dumps(settings, indent=2), encoding="utf-8")
        servers.run("nats-server", "--config", config)


async def connect(address: str) -> Any:
    """Return a nats-py connection to the first server in a comma-separated `address`."""
    import nats

    return await nats.connect(address.partition(",")[0], allow_reconnect=False, connect_timeout=TIMEOUT_S)


async def _is_led_by_first(connection: Any, kind: str, name: str) -> bool:
    """Whether the first server leads a Raft group with current followers. If not, ask for a transfer."""
    response = await connection.request(f"$JS.API.{kind}.INFO.{name}", timeout=_SETUP_TIMEOUT_S)
    cluster = json.loads(response.data).get("cluster", {})
    if sum(replica["current"] for replica in cluster.get("replicas", ())) != ZONES - 1:
        return False
    if cluster.get("leader") == _LEADER:
        return True
    placement = json.dumps({"placement": {"preferred": _LEADER}}).encode()
    await connection.request(f"$JS.API.{kind}.LEADER.STEPDOWN.{name}", placement, timeout=_SETUP_TIMEOUT_S)
    return False


async def _leader_of(clients: Addresses) -> str | None:
    """Create what is missing, and return the first server's address once it leads every Raft group."""
    from nats.errors import Error

    if not all(is_listening(parse_address(client)[1]) for client in clients):
        return None
    async with await connect(clients[0]) as connection:
        jetstream = connection.jetstream(timeout=_SETUP_TIMEOUT_S)
        with contextlib.suppress(Error, TimeoutError):
            await jetstream.create_key_value(bucket=BUCKET, replicas=ZONES)
            await jetstream.add_stream(name=QUEUE, num_replicas=ZONES, retention="workqueue")
            await jetstream.add_consumer(QUEUE, durable_name=CONSUMER, max_ack_pending=-1)
            if all([await _is_led_by_first(connection, *group) for group in _GROUPS]):
                return clients[0]
    return None


class NatsDriver:
    """A nats-py connection to the leader."""

    def __init__(self, address: str) -> None:
        self._address = address

    async def connect(self) -> None:
        self._connection = await connect(self._address)

    async def prepare(self, measure: str, key: str, value: bytes) -> Step:
        bucket = await self._connection.jetstream(timeout=TIMEOUT_S).key_value(BUCKET)
        return lambda: bucket.put(key, value, validate_keys=False)

    async def close(self) -> None:
        await self._connection.close()


class RawDriver(asyncio.Protocol):
    """A socket to the leader, which repeats one prepared request and checks its response."""

    def __init__(self, address: str) -> None:
        self._address = address.partition(",")[0]
        self._inbox = secrets.token_hex(4).encode()
        self._loop = asyncio.get_running_loop()
        self._response: asyncio.Future[bytes] = self._loop.create_future()
        self._unparsed = b""

    async def connect(self) -> None:
        self._transport, _ = await self._loop.create_connection(lambda: self, *parse_address(self._address))
        self._transport.write(b'CONNECT {"verbose":false}\r\nSUB %s 1\r\n' % self._inbox)

    def data_received(self, data: bytes) -> None:
        *lines, self._unparsed = (self._unparsed + data).split(b"\r\n")
        for line in lines:
            if line == b"PING":
                self._transport.write(b"PONG\r\n")
            elif line.startswith((b"{", b"-ERR")):
                self._response.set_result(line)

    async def prepare(self, measure: str, key: str, value: bytes) -> Step:
        subject = f"$KV.{BUCKET}.{key}".encode()
        request = b"PUB %s %s %d\r\n%s\r\n" % (subject, self._inbox, len(value), value)

        async def put() -> None:
            self._response = self._loop.create_future()
            self._transport.write(request)
            response = await self._response
            if b'"seq"' not in response or b'"error"' in response:
                raise RuntimeError(f"NATS rejected a write: {response!r}")

        return put

    async def close(self) -> None:
        self._transport.close()


def _members(**jetstream: str) -> Members:
    return Members(run=partial(_run_servers, jetstream), leader=lambda each: asyncio.run(_leader_of(each)))


# These have no `members`, which keeps them out of the `zones` section and its delay proxy.
NATS: Final = System(
    name="nats",
    version=_version,
    package="put nats-server 2.11 or later on the PATH, and pip install nats-py",
    start=partial(in_zones, "nats", _members(sync_interval="always")),
    connect=NatsDriver,
    measures=frozenset({"set"}),
)
NATS_RAW: Final = replace(NATS, name="nats-raw", connect=RawDriver, sections=frozenset({"latency", "sets"}))
NATS_LAZY: Final = replace(
    NATS, name="nats-lazy", start=partial(in_zones, "nats", _members()), sections=NATS_RAW.sections
)
