"""A replica's name resolves to a new address, and its old address swallows packets, as with a pod."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftcoord import Admin, NotConnected, aio
from raftcoord.client.addresses import KnownReplicas
from raftcoord.client.net.backoff import CONNECT_TIMEOUT_INITIAL_S
from raftcoord.client.states import ClientState
from raftcoord.http_api.capacity import Capacity
from raftcoord.http_api.token_clients import TokenClients
from raftcoord.protocol.tokens import Token
from raftcoord.runtime import Runtime
from tests.support.autojump_loop import LoopClock, let_pass
from tests.support.fake_replica import Peer, elapsed
from tests.support.moving_hosts import MovingHosts
from tests.support.server_harness import free_address, serving

SECRET = "a secret of the replicas"
BUSY_LOOKUP_S = 0.05  # longer than a client waits if it has a cached address


@asynccontextmanager
async def client_with_token(directory: Path, network: MovingHosts) -> AsyncIterator[aio.Client]:
    """Yield a connected client that knows one replica by all names of `network`."""
    listen = free_address()
    addresses = [listen.replace("127.0.0.1", name) for name in network.names]
    async with serving(directory, secret=SECRET, listen=listen, advertise=addresses[0]):
        token = await asyncio.to_thread(Admin(listen, secret=SECRET).add_token, "worker", write=["*"])
        runtime = Runtime(clock=LoopClock(), network=network)
        async with aio.Client(addresses, token=token, set_as_default=False, runtime=runtime) as client:
            yield client


async def reconnect_s(client: aio.Client) -> float:
    """Break the client's connection, and return the virtual time until its session is attached again."""
    session, took = client.session_id, elapsed()
    attached = asyncio.Event()
    client.add_listener(lambda state: state is ClientState.CONNECTED and attached.set())
    client._cores.own.disconnect("the pod was deleted")
    await attached.wait()
    assert client.session_id == session
    return took()


async def test_cached_dead_addresses_do_not_delay_fresh_ones(tmp_path: Path) -> None:
    network = MovingHosts(r0=["10.0.0.0"], r1=["10.0.0.1"], r2=["10.0.0.2"])
    network.lookup_s = BUSY_LOOKUP_S
    async with client_with_token(tmp_path, network) as client:
        for rollout in (1, 2):
            await let_pass(2)
            for number in range(3):
                network.move(f"r{number}", f"10.0.{rollout}.{number}")
            assert await reconnect_s(client) < 2 * BUSY_LOOKUP_S


async def test_dead_address_from_stale_dns_costs_no_tls_timeout(tmp_path: Path) -> None:
    network = MovingHosts(service=["10.0.0.1"])
    async with client_with_token(tmp_path, network) as client:
        for rollout in (1, 2):
            await let_pass(2)
            network.move("service", f"10.0.{rollout}.1")
            network.names["service"][:0] = [f"10.0.{rollout}.8", f"10.0.{rollout}.9"]
            assert await reconnect_s(client) < 2.5 * CONNECT_TIMEOUT_INITIAL_S


async def test_slow_lookup_does_not_interrupt_cached_address_that_still_works(tmp_path: Path) -> None:
    network = MovingHosts(r0=["10.0.0.1"])
    async with client_with_token(tmp_path, network) as client:
        network.lookup_s = 5
        for _ in range(2):
            await let_pass(6)
            assert await reconnect_s(client) < 0.1


async def test_accepted_connection_gets_tls_timeout_even_if_dns_changes() -> None:
    """A replica that accepts is alive, however long its queue of TLS handshakes is."""
    network, accepted = MovingHosts(r0=["10.0.0.1"]), []
    network.lookup_s = BUSY_LOOKUP_S

    class Silent(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            accepted.append((transport, took()))
            network.names["r0"] = [f"10.0.0.{len(accepted) + 1}"]
            network.live.update(network.names["r0"])

    async with await asyncio.get_running_loop().create_server(Silent, "127.0.0.1", 0) as server:
        address, took = f"r0:{server.sockets[0].getsockname()[1]}", elapsed()
        runtime = Runtime(clock=LoopClock(), network=network)
        client = aio.Client(
            address, token=Token("worker", bytes(32)).text, set_as_default=False, runtime=runtime
        )
        with pytest.raises(NotConnected, match=r"no response within 4\.0 s"):
            await client.connect(5)
        await client.close()
        for transport, _ in accepted:
            transport.close()
    assert [round(at) for _, at in accepted] == [0, 4]


async def test_client_connects_although_every_lookup_returns_another_address() -> None:
    """A lookup that returns one of many addresses must not cancel each attempt in turn."""

    class Rotating(MovingHosts):
        def look_up(self, host: str) -> asyncio.Future[list[str]]:
            self.names[host] = [f"10.0.0.{self.lookups[host]}"]
            self.live.update(self.names[host])
            return super().look_up(host)

        async def connect(self, *arguments, **options):
            await let_pass(2 * BUSY_LOOKUP_S)
            return await super().connect(*arguments, **options)

    network = Rotating(r0=[])
    network.lookup_s = BUSY_LOOKUP_S
    async with Peer() as peer:
        address = peer.address = peer.address.replace("127.0.0.1", "r0")
        runtime = Runtime(clock=LoopClock(), network=network)
        async with aio.Client(address, set_as_default=False, runtime=runtime) as client:
            await let_pass(2)
            assert await reconnect_s(client) < 4 * BUSY_LOOKUP_S


async def test_client_waits_at_a_silent_address_at_most_once(tmp_path: Path) -> None:
    network = MovingHosts(r0=["10.0.0.1"])
    network.names["r0"] = ["fd00::1", "10.0.0.1"]
    async with client_with_token(tmp_path, network) as client:
        for _ in range(6):
            await reconnect_s(client)
        assert network.dialled["fd00::1"] <= 1


async def test_gateway_serves_although_the_first_address_is_silent() -> None:
    network = MovingHosts(r0=["10.0.0.1"])
    network.names["r0"] = ["fd00::1", "10.0.0.1"]
    async with Peer() as peer:
        replicas = KnownReplicas([peer.address.replace("127.0.0.1", "r0")])
        clients = TokenClients(lambda: replicas, Runtime(clock=LoopClock(), network=network), Capacity())
        try:
            assert await clients.unready_reason() is None
            client = await clients.authenticate("", "127.0.0.1")
            assert client.core.state is ClientState.CONNECTED
        finally:
            await clients.close()


async def test_gateway_becomes_ready_with_slow_dns() -> None:
    network = MovingHosts(r0=["10.0.0.1"])
    network.lookup_s = 5
    async with Peer() as peer:
        replicas = KnownReplicas([peer.address.replace("127.0.0.1", "r0")])
        clients = TokenClients(lambda: replicas, Runtime(clock=LoopClock(), network=network), Capacity())
        try:
            assert await clients.unready_reason() == "no replica accepts connections"
            for _ in range(2):
                await let_pass(6)
                assert await clients.unready_reason() is None
        finally:
            await clients.close()
