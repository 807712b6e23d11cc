"""Loopback relays: a man in the middle for TLS tests, a load balancer and a firewall."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable
from typing import Any

from raftcoord.runtime import LoopNetwork
from raftcoord.runtime.tls import Certificate
from tests.support.autojump_loop import jumping_loop


class Relay(asyncio.Protocol):
    """Relays traffic between two replicas, presenting its own certificate."""

    def __init__(self, address: str, *, tls: bool) -> None:
        self._address, self._tls = address, tls
        self._far: Any = None
        self._early: list[bytes] = []

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._task = asyncio.get_running_loop().create_task(self._dial())

    async def _dial(self) -> None:
        relay = self

        class Far(asyncio.Protocol):
            def data_received(self, data: bytes) -> None:
                relay._transport.write(data)

            def connection_lost(self, error: Exception | None) -> None:
                relay._transport.close()

        host, _, port = self._address.rpartition(":")
        self._far, _ = await LoopNetwork().connect(Far, host, int(port), tls=self._tls)
        for data in self._early:
            self._far.write(data)

    def data_received(self, data: bytes) -> None:
        if not self._tls and data[:1] == b"\x16":  # act like a peer without TLS support
            self._transport.close()
        elif self._far is None:
            self._early.append(data)
        else:
            self._far.write(data)

    def connection_lost(self, error: Exception | None) -> None:
        if self._far is not None:
            self._far.close()


async def listen(address: str, make: Any, certificate: Certificate | None) -> None:
    """Accept connections at `address` until the test ends."""
    host, _, port = address.rpartition(":")
    listener = await LoopNetwork().listen(make, host, int(port), certificate)
    jumping_loop().ending.callback(listener.close)


class Balancer:
    """A TCP load balancer that passes each connection to the address that `choose` returns."""

    def __init__(self, choose: Callable[[], str]) -> None:
        self.choose = choose
        self.chosen: list[str] = []
        self._tasks: list[asyncio.Task[None]] = []

    @contextlib.asynccontextmanager
    async def listening(self, address: str) -> AsyncIterator[Balancer]:
        host, _, port = address.rpartition(":")
        server = await asyncio.start_server(self._accept, host, int(port))
        try:
            yield self
        finally:
            server.close()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.chosen.append(self.choose())
        self._tasks.append(task := asyncio.create_task(self._relay(self.chosen[-1], reader, writer)))
        task.add_done_callback(lambda _: writer.close())

    async def _relay(self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, _, port = address.rpartition(":")
        far_reader, far_writer = await asyncio.open_connection(host, int(port))
        with contextlib.closing(far_writer):
            await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)


class Firewall(Balancer):
    """A load balancer that can limit the bandwidth of each connection, or drop connections silently."""

    bytes_per_s = math.inf
    _drops = 0

    def drop_connections(self) -> None:
        """Let nothing more through the open connections, not even their end."""
        self._drops += 1

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        drops = self._drops
        with contextlib.closing(writer):
            with contextlib.suppress(OSError):
                while (data := await reader.read(4096)) and drops == self._drops:
                    await asyncio.sleep(len(data) / self.bytes_per_s)
                    writer.write(data)
            if drops != self._drops:
                await asyncio.Event().wait()
