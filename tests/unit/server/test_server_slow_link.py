"""A client behind a slow link requests many large values at once."""

import asyncio
import contextlib
import socket
from pathlib import Path

import pytest

from raftcoord import aio
from raftcoord.client.token_source import TokenSource
from tests.support.fake_replica import on_jumping_time
from tests.support.server_harness import free_address, serving

PIECE_BYTES = 64 * 1024


class SlowLink:
    """A proxy that limits the bandwidth from the replica to its clients. The other direction is unlimited."""

    def __init__(self, replica: str, bytes_per_s: int) -> None:
        self._host, _, port = replica.rpartition(":")
        self._port, self._piece_s = int(port), PIECE_BYTES / bytes_per_s
        self.carried_bytes = 0
        self.address = free_address()

    async def __aenter__(self) -> SlowLink:
        host, _, port = self.address.rpartition(":")
        self._server = await asyncio.start_server(self._serve, host, int(port), limit=PIECE_BYTES)
        return self

    async def __aexit__(self, *error: object) -> None:
        self._server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        dialled = socket.socket()
        dialled.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE_BYTES)  # the link buffers little
        dialled.setblocking(False)
        await asyncio.get_running_loop().sock_connect(dialled, (self._host, self._port))
        from_replica, to_replica = await asyncio.open_connection(sock=dialled, limit=PIECE_BYTES)
        await asyncio.gather(
            self._carry(reader, to_replica, 0), self._carry(from_replica, writer, self._piece_s)
        )

    async def _carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, piece_s: float
    ) -> None:
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(PIECE_BYTES):
                await asyncio.sleep(piece_s * len(data) / PIECE_BYTES)
                writer.write(data)
                await writer.drain()
                self.carried_bytes += len(data)
        writer.close()


def client_at(address: str, secret: str) -> aio.Client:
    client = aio.Client(address, set_as_default=False, **on_jumping_time({"session_ttl": 10}))
    if secret:
        client._token = TokenSource.of_secret(secret)
    return client


@pytest.mark.parametrize("secret", ["", "a secret of the replicas"], ids=["plain", "tls"])
async def test_large_reads_over_slow_link_keep_sessions_and_locks(tmp_path: Path, secret: str) -> None:
    """The responses take longer than the session TTL."""
    async with (
        serving(tmp_path, secret=secret) as server,
        SlowLink(server.config.listen, bytes_per_s=1_000_000) as link,
        client_at(server.config.listen, secret) as near,
        client_at(link.address, secret) as far,
    ):
        for number in range(12):
            await aio.Variable(number, near).set(bytes(1_000_000))
        locks = [aio.Lock(name, client) for name, client in (("near", near), ("far", far))]
        sessions = near.session_id, far.session_id
        for lock in locks:
            await lock.acquire()
        reading = [asyncio.ensure_future(aio.Variable(each, far).get("300s")) for each in range(12)]
        while not all(each.done() for each in reading):
            await aio.Variable("x", near).set(1, timeout="1s")
            await asyncio.sleep(0.5)
        assert [len(each.result()) for each in reading] == [1_000_000] * 12
        assert link.carried_bytes >= 12_000_000
        assert (near.session_id, far.session_id) == sessions
        for lock in locks:
            await lock.release()


async def test_authenticating_client_waits_for_busy_replica_without_reconnecting(tmp_path: Path) -> None:
    """Reconnecting would cost both sides more than waiting, for example after a failover."""
    begun: list[object] = []

    class BusyLink(SlowLink):
        async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            begun.append(reader)
            await asyncio.sleep(3)
            await super()._serve(reader, writer)

    secret = "a secret of the replicas"
    async with (
        serving(tmp_path, secret=secret) as server,
        BusyLink(server.config.listen, bytes_per_s=1_000_000) as link,
        client_at(link.address, secret) as client,
    ):
        await client.connect()
        assert len(begun) == 1
