"""NATS JetStream: three servers, with a key-value bucket and a work queue that have three replicas each.

Only writes are measured on the bucket, because NATS's reads are not linearizable. It has no locks.

Invariants:
  1. `NATS` syncs every write, as raftcoord does. `NATS_LAZY` has the server's default, which is weaker.
  2. The bucket, the queue and its consumer are separate Raft groups. The first server leads all of them, so
     that a client talks to the leader, and one fault makes every group elect a new leader.
  3. `NATS_RAW` has the servers of `NATS`. Its driver does the least that a client can do, as `h2load` does
     for etcd, and so shows how much the official Python client costs.
"""

import asyncio
import contextlib
import importlib.util
import itertools
import json
import logging
import secrets
import shutil
import ssl
import subprocess
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from benchmarks.systems.production import PREFIX, USER
from benchmarks.systems.servers import POLL_S, Servers, is_listening
from benchmarks.systems.system import REPLAY_MESSAGES, Production, Step, System
from benchmarks.systems.zones import ZONES, Addresses, Credentials, Members, in_zones
from raftcoord.protocol.addresses import parse_address

BUCKET: Final = "keys"
QUEUE: Final = "jobs"  # the stream, and its subject
CONSUMER: Final = "workers"
TIMEOUT_S: Final = 30.0
_SETUP_TIMEOUT_S: Final = 1.0  # a request that arrives during an election gets no response
_CONSUMERS_MAX: Final = 100_000  # per topic
_ADMIN: Final = "admin"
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


def _add_production_settings(settings: dict[str, Any], admin: Credentials) -> None:
    settings["tls"] = {"cert_file": admin.cert, "key_file": admin.key, "timeout": TIMEOUT_S}
    settings["cluster"]["tls"] = {**settings["tls"], "ca_file": admin.cert}
    permissions = {
        "publish": [f"$KV.{BUCKET}.{PREFIX}.>", f"$JS.API.STREAM.INFO.KV_{BUCKET}"],
        "subscribe": ["_INBOX.>"],
    }
    users = [
        {"user": _ADMIN, "password": admin.secret},
        {"user": USER, "password": admin.secret, "permissions": permissions},
    ]
    settings["authorization"] = {"users": users, "timeout": TIMEOUT_S}


def _run_servers(
    jetstream: dict[str, str],
    admin: Credentials | None,
    servers: Servers,
    clients: Addresses,
    peers: Addresses,
    far: Addresses,
) -> None:
    for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
        settings = {
            "server_name": f"n{number}",
            "listen": client,
            "jetstream": {"store_dir": str(servers.folder / f"n{number}"), **jetstream},
            "cluster": {"name": "bench", "listen": peer, "routes": [f"nats://{each}" for each in far]},
        }
        if admin:
            _add_production_settings(settings, admin)
        config = servers.folder / f"n{number}.conf"
        config.write_text(json.dumps(settings, indent=2), encoding="utf-8")
        servers.run("nats-server", "--config", config)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Drop the harmless warning that nats-py causes whenever it closes a TLS connection."""
    return "eof_received() has no effect" not in record.getMessage()


async def connect(
    address: str, credentials: Credentials | None = None, user: str = USER, **options: Any
) -> Any:
    """Return a nats-py connection to the first server in a comma-separated `address`."""
    import nats

    if credentials:
        logging.getLogger("asyncio").addFilter(_is_worth_logging)
        options["tls"] = ssl.create_default_context(cafile=credentials.cert)
        if credentials.secret:
            options |= {"user": user, "password": credentials.secret}
    return await nats.connect(
        address.partition(",")[0], allow_reconnect=False, connect_timeout=TIMEOUT_S, **options
    )


async def _can_write(leader: str, user: Credentials, prefix: str) -> bool:
    from nats.errors import Error

    errors: asyncio.Queue[Exception] = asyncio.Queue()
    try:
        async with await connect(leader, user, error_cb=errors.put) as connection:
            await connection.publish(f"$KV.{BUCKET}.{prefix}.probe")
            # A denial is not a response. It arrives before the response to a later request.
            await connection.jetstream(timeout=TIMEOUT_S).key_value(BUCKET)
        if not errors.empty():
            raise errors.get_nowait()
    except Error as error:
        if "permissions violation" in str(error) or "Authorization Violation" in str(error):
            return False
        raise
    return True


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


async def _leader_of(clients: Addresses, admin: Credentials | None) -> str | None:
    """Create what is missing, and return the first server's address once it leads every Raft group."""
    from nats.errors import Error

    if not all(is_listening(parse_address(client)[1]) for client in clients):
        return None
    async with await connect(clients[0], admin, _ADMIN) as connection:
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

    def __init__(self, address: str, user: Credentials | None = None) -> None:
        self._address, self._user = address, user

    async def connect(self) -> None:
        self._connection = await connect(self._address, self._user)

    async def prepare(self, measure: str, key: str, value: bytes) -> Step:
        bucket = await self._connection.jetstream(timeout=TIMEOUT_S).key_value(BUCKET)
        name = f"{PREFIX}.{key}" if self._user else key
        return lambda: bucket.put(name, value, validate_keys=False)

    async def close(self) -> None:
        await self._connection.close()


class TopicDriver(NatsDriver):
    """A topic is a stream with three replicas, and a subscriber is an ordered push consumer."""

    _stream = ""

    async def connect(self) -> None:
        await super().connect()
        self._jetstream = self._connection.jetstream(timeout=TIMEOUT_S)

    async def prepare(self, measure: str, key: str, value: bytes) -> Step:
        await self._create_stream(key)
        if measure == "subscribe":
            return partial(self.notify, key, value)
        for _ in range(REPLAY_MESSAGES - 1):
            await self._connection.publish(key, value)
        await self.notify(key, value)  # confirmed after the earlier messages
        return partial(self._replay, key)

    async def _create_stream(self, name: str) -> None:
        from nats.errors import Error

        await self._jetstream.add_stream(name=name, num_replicas=ZONES, max_consumers=_CONSUMERS_MAX)
        self._stream = name
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                with contextlib.suppress(Error):
                    if await _is_led_by_first(self._connection, "STREAM", name):
                        return
                await asyncio.sleep(POLL_S)

    async def _subscribe(self, key: str, heard: Callable[[bytes], None]) -> Any:
        async def on_message(message: Any) -> None:
            heard(message.data)

        return await self._jetstream.subscribe(
            key, stream=key, cb=on_message, ordered_consumer=True, idle_heartbeat=TIMEOUT_S
        )

    async def _replay(self, key: str) -> None:
        numbers, is_done = itertools.count(1), asyncio.Event()

        def heard(_: bytes) -> None:
            if next(numbers) == REPLAY_MESSAGES:
                is_done.set()

        subscription = await self._subscribe(key, heard)
        await is_done.wait()
        await subscription.unsubscribe()

    async def notify(self, key: str, value: bytes) -> None:
        await self._jetstream.publish(key, value)

    async def listen(self, key: str, heard: Callable[[bytes], None]) -> None:
        await self._subscribe(key, heard)
        await asyncio.Future()

    async def close(self) -> None:
        if self._stream:  # or its consumers would expire during the next measurement
            await self._jetstream.delete_stream(self._stream)
        await super().close()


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


def _members(admin: Credentials | None = None, **jetstream: str) -> Members:
    return Members(
        run=partial(_run_servers, jetstream, admin), leader=lambda each: asyncio.run(_leader_of(each, admin))
    )


# These have no `members`, which keeps them out of the `zones` section and its delay proxy.
NATS: Final = System(
    name="nats",
    version=_version,
    package="put nats-server 2.11 or later on the PATH, and pip install nats-py",
    start=partial(in_zones, "nats", _members(sync_interval="always")),
    connect=NatsDriver,
    connect_topics=TopicDriver,
    production=Production(
        members=partial(_members, sync_interval="always"),
        add_user=lambda leader, admin: admin.secret,  # the configuration file has the user
        can_write=_can_write,
        connect=NatsDriver,
    ),
    measures=frozenset({"set", "subscribe", "replay"}),
)
NATS_RAW: Final = replace(NATS, name="nats-raw", connect=RawDriver, sections=frozenset({"latency", "sets"}))
NATS_LAZY: Final = replace(
    NATS, name="nats-lazy", start=partial(in_zones, "nats", _members()), sections=NATS_RAW.sections
)
