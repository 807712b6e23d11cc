"""The "floor" baseline: a minimal replicated write. See `floor_server.py`."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from benchmarks.systems.floor_server import HEADER_BYTES
from benchmarks.systems.servers import HOST, Servers, free_ports, is_listening
from benchmarks.systems.system import Step, System

_ROOT: Final = Path(__file__).resolve().parents[2]


@contextlib.contextmanager
def _start(folder: Path) -> Iterator[Servers]:
    leader, *followers = free_ports(3)
    with Servers("floor", folder) as servers:
        for ports in ([leader, *followers], *([port] for port in followers)):
            command = [sys.executable, "-m", "benchmarks.systems.floor_server", *map(str, ports)]
            servers.run(*command, environment={"PYTHONPATH": str(_ROOT)})
        servers.wait_for(lambda: f"{HOST}:{leader}" if is_listening(leader) else None)
        yield servers


class FloorDriver(asyncio.Protocol):
    """A connection that sends a value and waits for a one-byte acknowledgement."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._loop = asyncio.get_running_loop()
        self._transport: Any = None
        self._answer: asyncio.Future[None] = self._loop.create_future()

    async def connect(self) -> None:
        host, _, port = self._address.partition(":")
        self._transport, _ = await self._loop.create_connection(lambda: self, host, int(port))

    def data_received(self, data: bytes) -> None:
        self._answer.set_result(None)

    async def prepare(self, measure: str, key: str, value: bytes) -> Step:
        data = key.encode() + value
        frame = len(data).to_bytes(HEADER_BYTES, "big") + data

        async def write() -> None:
            self._answer = self._loop.create_future()
            self._transport.write(frame)
            await self._answer

        return write

    async def close(self) -> None:
        self._transport.close()


FLOOR: Final = System(
    name="floor",
    version=lambda: "",
    package="make bench",
    start=_start,
    connect=FloorDriver,
    measures=frozenset({"set"}),
)
