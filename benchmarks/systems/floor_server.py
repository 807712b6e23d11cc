"""A minimal replicated log: `python -m benchmarks.systems.floor_server PORT [FOLLOWER…]`.

The leader appends client data to its file and sends it to the followers. It responds once it and one follower
have synced the data. There are no elections, no state machine and no checks, so this measures the bare cost
of disks, sockets and Python.
"""

from __future__ import annotations

import asyncio
import os
import sys
from typing import Any, Final

import uvloop

from benchmarks.systems.servers import HOST

HEADER_BYTES: Final = 4
ACK: Final = b"\x00"


class File:
    """An append-only file in the working directory."""

    def __init__(self, name: str) -> None:
        self._file = os.open(name, os.O_CREAT | os.O_WRONLY | os.O_APPEND)

    def append(self, data: bytes) -> None:
        """Append `data` and sync it."""
        os.write(self._file, data)
        os.fdatasync(self._file)


class FramesProtocol(asyncio.Protocol):
    """Splits a stream into frames, each with a 4-byte length prefix."""

    def __init__(self) -> None:
        self._buffer = b""
        self.transport: Any = None

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        while len(self._buffer) >= HEADER_BYTES:
            end = HEADER_BYTES + int.from_bytes(self._buffer[:HEADER_BYTES], "big")
            if len(self._buffer) < end:
                return
            frame, self._buffer = self._buffer[:end], self._buffer[end:]
            self.on_frame(frame)

    def on_frame(self, frame: bytes) -> None:
        raise NotImplementedError


class Follower(FramesProtocol):
    """Syncs and acknowledges each batch from the leader."""

    def __init__(self, file: File) -> None:
        super().__init__()
        self._file = file

    def on_frame(self, frame: bytes) -> None:
        self._file.append(frame)
        self.transport.write(ACK)


class Leader:
    """Replicates one batch at a time. Writes that arrive meanwhile form the next batch."""

    def __init__(self, file: File) -> None:
        self._file = file
        self._followers: list[asyncio.WriteTransport] = []
        self._waiting: list[tuple[Any, bytes]] = []
        self._under_way: list[Any] = []
        self._batches = 0  # batches started
        self._stored = 0  # batches synced locally
        self._acknowledged = 0  # batches acknowledged by the fastest follower

    async def connect(self, port: int) -> None:
        """Connect to a follower. Raises OSError if it is not listening yet."""
        transport, _ = await asyncio.get_running_loop().create_connection(lambda: _Acks(self), HOST, port)
        self._followers.append(transport)

    def add(self, client: Any, frame: bytes) -> None:
        if not self._waiting and not self._under_way:
            asyncio.get_running_loop().call_soon(self._start_batch)
        self._waiting.append((client, frame))

    def _start_batch(self) -> None:
        batch, self._waiting = self._waiting, []
        self._under_way = [client for client, _ in batch]
        self._batches += 1
        data = b"".join(frame for _, frame in batch)
        framed = len(data).to_bytes(HEADER_BYTES, "big") + data
        for follower in self._followers:
            follower.write(framed)
        # Defer the blocking sync until this loop iteration has sent the data to the followers.
        asyncio.get_running_loop().call_soon(self._store, framed)

    def _store(self, batch: bytes) -> None:
        self._file.append(batch)
        self._stored += 1
        self._answer()

    def on_ack(self, batches: int) -> None:
        """Record that a follower has synced `batches` batches in total."""
        self._acknowledged = max(batches, self._acknowledged)
        self._answer()

    def _answer(self) -> None:
        if not self._under_way or min(self._stored, self._acknowledged) < self._batches:
            return
        for client in self._under_way:
            client.write(ACK)
        self._under_way = []
        if self._waiting:
            self._start_batch()


class _Acks(asyncio.Protocol):
    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._count = 0

    def data_received(self, data: bytes) -> None:
        self._count += len(data)
        self._leader.on_ack(self._count)


class _Client(FramesProtocol):
    def __init__(self, leader: Leader) -> None:
        super().__init__()
        self._leader = leader

    def on_frame(self, frame: bytes) -> None:
        self._leader.add(self.transport, frame)


async def serve(port: int, followers: list[int]) -> None:
    """Serve until the process is killed. A leader first waits for its followers."""
    file, loop = File(f"{port}.data"), asyncio.get_running_loop()
    if followers:
        leader = Leader(file)
        for follower in followers:
            while True:
                try:
                    await leader.connect(follower)
                    break
                except OSError:
                    await asyncio.sleep(0.02)
        server = await loop.create_server(lambda: _Client(leader), HOST, port)
    else:
        server = await loop.create_server(lambda: Follower(file), HOST, port)
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1]), [int(port) for port in sys.argv[2:]]))
