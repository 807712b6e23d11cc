"""Virtual time stands still while the kernel holds back data that the loop is waiting for."""

import asyncio
import socket
import sys

import pytest

from tests.support.autojump_loop import jumping_loop, let_pass

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux paces TCP")

SO_MAX_PACING_RATE = 47
DATA = bytes(2_000_000)


async def paced_connection():
    """Return the receiving end of a connection whose sender has `DATA` to send at 20 MB/s."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sending = socket.create_connection(listener.getsockname())
        receiving, _ = listener.accept()
    sending.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, 20_000_000)
    _, sender = await asyncio.open_connection(sock=sending)
    reader, receiver = await asyncio.open_connection(sock=receiving)
    for writer in sender, receiver:  # the callback keeps the writer alive: its finalizer would close it
        jumping_loop().ending.callback(lambda kept: kept.transport.abort(), writer)
    sender.write(DATA)
    return reader, receiver


async def test_time_does_not_jump_over_a_paced_transfer():
    reader, _ = await paced_connection()
    async with asyncio.timeout(1):
        assert await reader.readexactly(len(DATA)) == DATA


async def test_time_jumps_if_the_receiver_does_not_read():
    _, receiver = await paced_connection()
    receiver.transport.pause_reading()
    await let_pass(3600)
