"""A forked child gets placeholders for its parent's connections and must not touch the originals."""

import asyncio
import gc
import os
import socket
import weakref
from collections.abc import Awaitable, Callable

import pytest

from raftcoord import aio
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.process import forking
from raftcoord.protocol.errors import NotConnected
from tests.support.fake_replica import Peer


def in_child(descriptor: int, data: bytes) -> int:
    """Fork a child that writes to a descriptor; return its exit status."""
    child = os.fork()
    if child == 0:
        try:
            os.write(descriptor, data)
        finally:
            os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def test_forked_child_cannot_write_to_inherited_connection() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        forking.watch(ours, ours.fileno())
        assert in_child(ours.fileno(), b"child") == 0
        forking.unwatch(ours)
        assert in_child(ours.fileno(), b"other") == 0
        assert theirs.recv(100) == b"other"


def socket_pair() -> tuple[int, int]:
    ours, theirs = socket.socketpair()
    return ours.detach(), theirs.detach()


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("pair", [os.pipe, socket_pair])
def test_fork_handler_spares_reused_file_descriptor_of_leaked_connection(
    pair: Callable[[], tuple[int, int]],
) -> None:
    async def leave_open(address: tuple[str, int]) -> int:
        connection = ClientLink("peer", on_message=lambda message: None, on_closed=lambda: None)
        transport, _ = await asyncio.get_running_loop().create_connection(lambda: connection, *address)
        number: int = transport.get_extra_info("socket").fileno()
        return number

    with socket.create_server(("127.0.0.1", 0)) as server:
        number = asyncio.run(leave_open(server.getsockname()))
    gc.collect()  # closes the socket without notifying the connection
    reading, writing = pair()
    os.dup2(writing, number)
    assert in_child(number, b"mine") == 0
    os.close(writing)
    os.close(number)
    assert os.read(reading, 100) == b"mine"
    os.close(reading)


async def use(client: aio.Client) -> None:
    with pytest.raises(NotConnected):
        await client.connect(0.01)


@pytest.mark.parametrize("leave", [aio.Client.close, use])
def test_forked_child_does_not_garbage_collect_parent_client_state(
    leave: Callable[[aio.Client], Awaitable[None]],
) -> None:
    """Destructors would affect resources that both processes share."""

    async def connected() -> aio.Client:
        async with Peer() as peer:
            client = aio.Client(peer.address, set_as_default=False)
            await client.connect()
            return client

    async def left() -> None:
        await leave(client)

    client = asyncio.run(connected())
    core = weakref.ref(client.core)
    child = os.fork()
    if child == 0:
        status = 2
        try:
            asyncio.run(left())
            del client
            gc.collect()
            status = int(core() is None)
        finally:
            os._exit(status)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
