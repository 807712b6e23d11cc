"""Many authenticated clients reconnect after a failover, and floods do not disturb other clients."""

import asyncio
import contextlib
import socket
import threading

import pytest

from raftcoord import Admin, Client, LocalCluster, Lock, Variable, aio
from raftcoord.admin import observer
from raftcoord.admin.observer import ReplicaConnection
from raftcoord.client.token_source import TokenSource
from raftcoord.objects.store.operations import Find
from raftcoord.protocol.addresses import parse_address
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.protocol.frames import encode_frame
from raftcoord.protocol.values import pack_name
from raftcoord.runtime.tls import client_context

pytestmark = pytest.mark.slow

CLIENTS = 40
UNAUTHENTICATED_CONNECTIONS = 1000
HANDSHAKES = 100
NAMES = [f"crowd/{number}" for number in range(12)]


def test_clients_at_connection_limit_keep_sessions_across_failover() -> None:
    async def scenario(cluster: LocalCluster, token: str, leader: int) -> None:
        async with contextlib.AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(
                    aio.Client(cluster.address, token=token, set_as_default=False, session_ttl="60s")
                )
                for _ in range(CLIENTS)
            ]
            locks = [aio.Lock(f"jobs/{number}", client) for number, client in enumerate(clients)]
            assert all(await asyncio.gather(*(lock.acquire() for lock in locks)))
            sessions = [client.session_id for client in clients]
            await asyncio.to_thread(cluster.kill, leader)
            await asyncio.gather(*(lock.release("120s") for lock in locks))  # raises LockLost if any was lost
            assert [client.session_id for client in clients] == sessions

    with LocalCluster(3, limits={"connections_max": CLIENTS}) as cluster:
        leader = cluster.leader()
        token = Admin(cluster.address, secret=cluster.secret).add_token("worker", write=["jobs/"])
        asyncio.run(scenario(cluster, token, leader))


def test_flooding_clients_do_not_cost_other_client_its_lock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(observer, "HELLO_TIMEOUT_S", 30.0)  # the default is too short under load
    with LocalCluster(3) as cluster:
        leader = cluster.leader()
        admin = Admin(cluster.address, secret=cluster.secret)
        crowd, owner = (admin.add_token(name, write=[f"{name}/"]) for name in ("crowd", "owner"))
        lost, ended = threading.Event(), threading.Event()

        def flood() -> None:
            """Write as fast as the replicas allow."""

            async def write(client: aio.Client, name: str) -> None:
                while not ended.is_set():
                    with contextlib.suppress(RaftcoordError):
                        await aio.Variable(name, client).set(bytes(200_000), timeout="5s")

            async def scenario() -> None:
                async with aio.Client(cluster.address, token=crowd, set_as_default=False) as client:
                    await asyncio.gather(*(write(client, name) for name in NAMES for _ in range(4)))

            asyncio.run(scenario())

        with Client(cluster.address, token=crowd) as client:
            for name in NAMES:
                Variable(name, client).set(bytes(1_000_000))
        request = encode_frame([-1, "look", Find([pack_name(name) for name in NAMES])])
        with (
            Client(cluster.address, token=owner, session_ttl="20s") as client,
            contextlib.ExitStack() as stack,
        ):
            lock = Lock("owner/lock", client=client, on_lost=lost.set)
            lock.acquire()
            fence, credential = lock.fence, TokenSource(crowd).find()
            for number in range(60):
                connection = ReplicaConnection(cluster.addresses[leader], 30, credential)
                stack.callback(connection.close)
                if number % 6 == 0:  # the others are idle
                    connection._socket.sendall(request)  # requests 12 MB and never reads it
            flooding = threading.Thread(target=flood)
            flooding.start()
            try:
                for number in range(10):
                    Variable("owner/number", client).set(number, timeout="30s")
                    assert Variable("owner/number", client).get(timeout="30s") == number
            finally:
                ended.set()
                flooding.join()
            assert (lock.fence, lost.is_set()) == (fence, False)
            lock.release()


def test_unauthenticated_connection_flood_does_not_cost_client_its_lock() -> None:
    with LocalCluster(3) as cluster:
        leader = cluster.leader()
        admin = Admin(cluster.address, secret=cluster.secret)
        token, place = admin.add_token("owner", write=["owner/"]), parse_address(cluster.addresses[leader])

        def flood_with_handshakes() -> None:
            """Cost the leader TLS handshakes, and disconnect before the hello."""
            for _ in range(HANDSHAKES):
                with contextlib.suppress(OSError), socket.create_connection(place, 30) as connection:
                    client_context().wrap_socket(connection).close()

        with (
            Client(cluster.address, token=token, session_ttl="20s") as client,
            contextlib.ExitStack() as stack,
        ):
            lock = Lock("owner/lock", client=client)
            lock.acquire()
            fence = lock.fence
            for number in range(UNAUTHENTICATED_CONNECTIONS):
                idle = stack.enter_context(socket.create_connection(place, 30))
                if number % 2:
                    idle.sendall(encode_frame([])[:3])
            busy = threading.Thread(target=flood_with_handshakes)
            busy.start()
            number = 0
            while busy.is_alive():
                number += 1
                Variable("owner/number", client).set(number, timeout="30s")
            busy.join()
            assert (lock.fence, Variable("owner/number", client).get()) == (fence, number)
            lock.release()
