"""A loopback relay that acts as a man in the middle in TLS tests."""

from __future__ import annotations

import asyncio
from typing import Any

from raftcoord.runtime import LoopNetwork
from raftcoord.runtime.tls import Certificate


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


async def listen(address: str, make: Any, certificate: Certificate | None) -> asyncio.AbstractServer:
    host, _, port = address.rpartition(":")
    return await LoopNetwork().listen(make, host, int(port), certificate)
