"""Leader discovery: dead addresses, host names, leader hints and replicas of another cluster."""

import asyncio
import itertools
import pickle
import socket
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.client.addresses import ADDRESSES_MAX, KnownReplicas, Learned
from raftcoord.client.net import backoff
from raftcoord.client.net.backoff import ConnectTimeouts
from raftcoord.client.net.handshake import try_handshake
from raftcoord.client.net.resolver import Endpoint, Resolver
from raftcoord.client.states import ClientState
from raftcoord.client.token_source import TokenSource
from raftcoord.local import shared_cluster
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import CallTimeout, Code, NotConnected
from raftcoord.protocol.values import pack_value
from raftcoord.runtime import LoopNetwork, Runtime
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.capabilities import needs_loopback_range
from tests.support.fake_replica import Network, Peer, elapsed, ok, refusal, unconnected, welcome
from tests.support.server_harness import free_address, serving


class Replicas:
    """Fake replicas that form a cluster with one leader."""

    def __init__(self, *peers: Peer, cluster: str = "P", session: int = 7) -> None:
        self.leader: Peer | None = peers[0]
        self.cluster, self.session = cluster, session
        self.peers = peers
        for peer in peers:
            peer.hello = lambda number, options, peer=peer: self.answer(peer, options)  # type: ignore[misc]

    def answer(self, peer: Peer, options: dict[str, Any]) -> list[Any]:
        if options.get("cluster") not in (None, "", self.cluster):
            return refusal(Code.OTHER_CLUSTER, "this replica belongs to another cluster than before")
        if "session" in options and peer is not self.leader:
            return refusal(Code.NOT_LEADER, self.leader and self.leader.address)
        if options.get("session", 0) not in (0, self.session):
            return refusal(Code.SESSION_LOST)
        addresses = [each.address for each in self.peers]
        return welcome(self.session, options.get("ttl_ms", 0), replicas=addresses, cluster=self.cluster)

    def fail_over(self, to: Peer, after_s: float) -> None:
        """Crash the leader, and make `to` the leader after `after_s` seconds."""
        assert self.leader is not None
        transport, self.leader = self.leader.connections[-1].transport, None
        transport.abort()
        asyncio.get_running_loop().call_later(after_s, setattr, self, "leader", to)


# Restored clusters.


@unconnected()
async def test_client_never_returns_to_old_cluster_after_using_restored_one(
    client: aio.Client, follower: Peer, leader: Peer
) -> None:
    older, restored = Replicas(follower, session=7), Replicas(leader, session=10**15)
    older.leader = None
    await client.connect()
    older.leader, restored.leader = follower, None
    leader.connections[-1].transport.abort()
    await let_pass(5)
    assert client.state is not ClientState.CONNECTED
    restored.leader, restored.session = leader, 10**15 + 1
    await client.connect()
    assert client.session_id == restored.session


# Dead addresses.


@unconnected()
async def test_dead_addresses_do_not_slow_client_failover(
    a: Peer, b: Peer, c: Peer, clock: LoopClock, network: Network
) -> None:
    network.gone = {1, 2, 3}
    replicas = Replicas(a, b, c)
    given = [a.address, "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]
    runtime = Runtime(clock=clock, network=network)
    async with aio.Client(given, set_as_default=False, runtime=runtime) as client:
        took = []
        for leader in (b, c, a, b, c):
            time_of = elapsed()
            replicas.fail_over(leader, 0.3)
            await client.connect()
            await leader.until(lambda peer: bool(peer.connections))
            await until(lambda: client.state is ClientState.CONNECTED)
            await leader.until(lambda peer: any(each.open for each in peer.connections))
            took.append(time_of())
        assert max(took[2:]) < 1.2, took  # by then the client knows which addresses are dead


@unconnected()
async def test_leader_discovery_retries_silent_address_while_others_respond(
    client: aio.Client, follower: Peer, leader: Peer, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcoord.client.session.leader_discovery.SILENT_PAUSE_S", 0.2)
    follower.hello = lambda number, options: refusal(Code.NOT_LEADER)  # never learns the leader
    port = int(leader.address.rpartition(":")[2])
    network.gone = {port}
    connecting = asyncio.ensure_future(client.connect())
    await until(lambda: [each for _, each in network.tried].count(port) == 2)
    network.gone = set()
    await connecting


@unconnected()
async def test_leader_discovery_stops_penalizing_recovered_address(
    client: aio.Client, follower: Peer, leader: Peer, network: Network
) -> None:
    follower.hello = lambda number, options: refusal(Code.NOT_LEADER)  # never learns the leader
    network.gone = {int(leader.address.rpartition(":")[2])}
    connecting = asyncio.ensure_future(client.connect())
    await let_pass(2)
    network.gone = set()
    await connecting
    await let_pass(1)  # otherwise the client would back off before the next search
    took = elapsed()
    leader.connections[-1].transport.abort()
    await leader.until(lambda peer: len(peer.hellos) == 2)
    assert took() < 0.5


@pytest.mark.parametrize("named", ["the next leader", "itself", "nobody", "nonsense"])
@unconnected()
async def test_not_leader_notice_makes_client_try_other_replicas_first(
    client: aio.Client, old: Peer, new: Peer, named: str
) -> None:
    replicas = Replicas(old, new)
    await client.connect()
    replicas.leader = new
    old.hellos.clear()
    new.hellos.clear()
    hints = {"the next leader": new.address, "itself": old.address, "nonsense": "?"}
    old.send([0, int(Code.NOT_LEADER), hints.get(named)])
    await new.until(lambda peer: bool(peer.hellos))
    await client.connect()
    assert (len(old.hellos), len(new.hellos)) == (0, 1)


# Names.


@unconnected()
async def test_slow_dns_delays_only_first_connection(peer: Peer) -> None:
    network = Network()

    async def respond_late() -> list[str]:
        await asyncio.sleep(1.5)
        return ["127.0.0.1"]

    network.names["replica.example"] = lambda: asyncio.ensure_future(respond_late())
    address = peer.address.replace("127.0.0.1", "replica.example")
    took = elapsed()
    async with aio.Client(
        address, set_as_default=False, runtime=Runtime(clock=LoopClock(), network=network)
    ) as client:
        assert 1.4 < took() < 2.5
        peer.connections[-1].transport.abort()
        await peer.until(lambda peer: len(peer.connections) == 2)
        assert took() < 3.5
        assert client.session_id == 7
        assert {host for host, _ in network.tried} == {"127.0.0.1"}, "a name is looked up only once"


@pytest.mark.parametrize("replicas", [1, 2, 3])
@needs_loopback_range
async def test_leader_discovery_skips_dead_hosts_behind_one_dns_name(replicas: int) -> None:
    """A name may resolve to several replicas by port, and to several hosts of which only one serves."""
    network = Network()
    network.gone = {"127.0.0.2"}

    def look_up() -> asyncio.Future[list[str]]:
        found: asyncio.Future[list[str]] = asyncio.get_running_loop().create_future()
        found.set_result(["127.0.0.2", "127.0.0.3", "127.0.0.1"])  # unresponsive, refusing, serving
        return found

    network.names["gateway"] = look_up
    async with AsyncExitStack() as stack:
        peers = [await stack.enter_async_context(Peer()) for _ in range(replicas)]
        cluster = Replicas(*peers)
        for peer in peers:
            peer.address = peer.address.replace("127.0.0.1", "gateway")
        runtime = Runtime(clock=LoopClock(), network=network)
        for leader in peers:
            cluster.leader = leader
            client = aio.Client([peer.address for peer in peers], set_as_default=False, runtime=runtime)
            took = elapsed()
            await client.connect("20s")
            assert took() < 0.6 * replicas
            states: list[ClientState] = []
            client.add_listener(states.append)
            leader.connections[-1].transport.abort()
            await until(partial(states.count, ClientState.SUSPENDED))
            took = elapsed()
            await client.connect("20s")
            assert took() < 0.6 * replicas
            await client.close()


# Other clusters.


@unconnected()
async def test_client_does_not_switch_clusters_during_leader_election(
    client: aio.Client, left: Peer, first: Peer, second: Peer
) -> None:
    replicas = Replicas(first, second)
    left.hello = lambda number, options: refusal(Code.NOT_LEADER, first.address)
    await client.connect()
    Replicas(left, cluster="Q", session=3)
    lock = aio.Lock("l", client)
    await lock.acquire()
    replicas.fail_over(second, 0.5)
    await aio.Variable("x", client).set(1)
    assert (len(second.of(variables.Set)), left.requests) == (1, [])
    assert lock.fence


@unconnected()
async def test_connect_error_reports_different_cluster_at_same_address(
    client: aio.Client, peer: Peer
) -> None:
    Replicas(peer)
    await client.connect()
    for _ in range(2):
        Replicas(peer, cluster="Q", session=3)
        peer.connections[-1].transport.abort()
        await until(lambda: client.state is ClientState.SUSPENDED)
        with pytest.raises(NotConnected, match="another cluster than before"):
            await aio.Variable("x", client).set(1, timeout="20s")
        with pytest.raises(NotConnected, match=r"another cluster than before$"):
            await client.connect("20s")
        Replicas(peer)
        await aio.Variable("x", client).set(1)


async def test_client_accepts_replacement_of_cluster_without_identity(tmp_path: Path) -> None:
    """Simulates a restart of `raftcoord up`."""
    listen = free_address()
    async with serving(tmp_path / "old", listen=listen, count_from=10**15) as server:
        client = aio.Client(listen, set_as_default=False, runtime=Runtime(clock=LoopClock()))
        await aio.Variable("x", client).set("old")
        assert server._machine.identity == ""
    async with serving(tmp_path / "new", listen=listen, count_from=10**16):
        assert await aio.Variable("x", client).get(default="unset") == "unset"
        await client.close()


@unconnected()
async def test_cluster_identity_from_old_pickle_does_not_block_new_cluster(
    client: aio.Client, peer: Peer
) -> None:
    Replicas(peer, cluster="Q")
    client.replicas.add(Learned(cluster="P"))
    await client.connect(20)
    assert client.session_id == 7


# Follower reads.


@unconnected()
async def test_follower_reads_connect_over_high_latency_link(
    client: aio.Client, a: Peer, b: Peer, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backoff, "CONNECT_TIMEOUT_INITIAL_S", 0.05)
    network.delay_s = 0.15
    sub = aio.Sub("t", 7, client, prefetch=1, read_from_followers=True)
    offsets = itertools.count(8)
    for peer in (a, b):
        peer.answers = peer.follow = lambda request: ok(request, [next(offsets), 0, [pack_value("m")]])
    assert await sub.get() == "m"  # confirms that the topic exists
    took = elapsed()
    assert await sub.get() == "m"
    assert took() < 1
    assert not a.follows + b.follows, "the leader should have served the read"
    while not a.follows + b.follows:
        await sub.get()
    assert took() < 3


# Clients without a configured address.


async def test_client_without_address_follows_restarted_raftcoord_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAFTCOORD_ADDRESS", raising=False)
    async with AsyncExitStack() as ending, Peer() as new:
        old = await ending.enter_async_context(Peer())
        Replicas(old, cluster="")
        Replicas(new, cluster="", session=3)
        named: str | None = old.address
        monkeypatch.setattr(shared_cluster, "find_cluster", lambda: named)
        async with aio.Client(set_as_default=False, runtime=Runtime(clock=LoopClock())) as client:
            sessions = [client.session_id]
            named = None
            await ending.aclose()
            await let_pass(60)
            sessions.append(client.session_id)
            named = new.address
            took = elapsed()
            await client.connect()
            assert took() < 1
            assert [*sessions, client.session_id] == [7, None, 3]
            assert client.address == new.address


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the owner of a socket")
async def test_client_without_address_refuses_cluster_of_other_os_user(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("RAFTCOORD_ADDRESS", raising=False)
    async with Peer() as peer:
        monkeypatch.setattr(shared_cluster, "find_cluster", lambda: peer.address)
        async with aio.Client(set_as_default=False) as client:
            monkeypatch.setattr("os.getuid", lambda: 12345)  # as if another user now owned the port
            client.core.disconnect("the test wants it")
            with pytest.raises(CallTimeout, match="another user of this machine"):
                await aio.Variable("x", client).set(1, timeout=0.3)
            assert len(peer.hellos) == 1
            monkeypatch.undo()
            await client.connect()


@pytest.mark.parametrize(
    ("error", "problem"),
    [
        (OSError("no route"), "no route"),
        (OSError(), "OSError"),
        (ConnectionResetError(), "ConnectionResetError"),
        (ValueError(), "ValueError"),
    ],
)
async def test_failed_handshake_attempt_reports_reason(error: Exception, problem: str) -> None:
    place = Endpoint("h:1", "h:1", "h", 1, error)
    assert await try_handshake(ConnectTimeouts(), Runtime(), place, "observer", {}, TokenSource()) == problem


@pytest.mark.parametrize(
    ("outage", "outage_s", "moves"),
    [("no leader", 5, False), ("no leader", 60, False), ("silence", 5, True), ("silence", 60, True)],
)
@unconnected()
async def test_client_switches_local_cluster_only_if_old_one_is_unreachable(
    old: Peer, new: Peer, outage: str, outage_s: float, moves: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAFTCOORD_ADDRESS", raising=False)
    network = Network()
    replicas = Replicas(old, cluster="")
    Replicas(new, cluster="", session=3)
    found = [old.address]
    monkeypatch.setattr(shared_cluster, "find_cluster", lambda: found[-1])
    runtime = Runtime(clock=LoopClock(), network=network)
    async with aio.Client(set_as_default=False, runtime=runtime) as client:
        found.append(new.address)
        if outage == "silence":
            network.gone = {int(old.address.rpartition(":")[2])}
        replicas.fail_over(old, outage_s)
        await let_pass(outage_s)
        network.gone = set()
        await client.connect()
        assert (client.session_id, bool(new.hellos)) == ((3, True) if moves else (7, False))


# Host names.


async def hosts_of(names: Resolver, host: str) -> list[str]:
    """Return the hosts that a name resolves to, or raise the lookup error."""
    places = await names.resolve([f"{host}:7400"])
    for place in places:
        if place.error is not None:
            raise place.error
    return [place.host for place in places]


async def test_resolver_keeps_slow_lookup_running_and_serves_cached_result() -> None:
    lookups: list[asyncio.Future[list[str]]] = []

    def look_up() -> asyncio.Future[list[str]]:
        lookups.append(asyncio.get_running_loop().create_future())
        return lookups[-1]

    network = Network()
    network.names["r1"] = look_up
    names = Resolver(network)
    for _ in range(2):
        [place] = await names.resolve(["r1:1"])
        assert "lookup of 'r1' is still in progress" in str(place.error)
    assert len(lookups) == 1
    lookups[0].set_result(["10.0.0.1"])
    await asyncio.sleep(0)
    assert await hosts_of(names, "r1") == ["10.0.0.1"]
    assert len(lookups) == 2
    lookups[1].set_exception(OSError("no name server"))
    assert await hosts_of(names, "r1") == ["10.0.0.1"]
    third = asyncio.ensure_future(hosts_of(names, "r1"))
    await asyncio.sleep(0)
    lookups[2].set_result(["10.0.0.2"])
    assert await third == ["10.0.0.2"]
    unfinished = asyncio.ensure_future(hosts_of(names, "r1"))
    await asyncio.sleep(0)
    assert names.close() == [lookups[3]]
    await asyncio.wait({unfinished})
    assert unfinished.cancelled()


async def test_resolver_looks_up_host_names_but_not_ip_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    def no_such_name(*_: object, **__: object) -> None:
        raise socket.gaierror("no such name")

    names = Resolver(LoopNetwork())
    assert await hosts_of(names, "[::1]") == ["::1"]
    assert set(await hosts_of(names, "localhost")) <= {"::1", "127.0.0.1"}
    monkeypatch.setattr(socket, "getaddrinfo", no_such_name)
    assert await hosts_of(names, "127.0.0.1") == ["127.0.0.1"]
    with pytest.raises(OSError, match="no such name"):
        await hosts_of(names, "replica.example")


async def test_resolver_keeps_scope_id_of_ipv6_link_local_address(monkeypatch: pytest.MonkeyPatch) -> None:
    found = [(*[0] * 4, ("fe80::1", 0, 0, 3)), (*[0] * 4, ("::1", 0, 0, 0)), (*[0] * 4, ("10.0.0.1", 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    names = Resolver(LoopNetwork())
    assert await hosts_of(names, "replica.example") == ["fe80::1%3", "::1", "10.0.0.1"]
    assert await hosts_of(names, "[fe80::1%3]") == ["fe80::1%3"]


# Addresses learned from replicas.


def pickled(client: aio.Client) -> aio.Client:
    copy: aio.Client = pickle.loads(pickle.dumps(client))  # noqa: S301 - our own
    assert copy is not client
    return copy


def of_a_handle(client: aio.Client) -> aio.Client:
    copy: aio.Variable = pickle.loads(pickle.dumps(aio.Variable("x", client)))  # noqa: S301 - our own
    return copy.client


@pytest.mark.parametrize(
    "successor",
    [lambda client: client, pickled, of_a_handle, lambda client: aio.Client(client.address)],
    ids=["in another event loop", "unpickled", "unpickled with a handle", "by its address"],
)
def test_client_uses_advertised_replica_after_configured_one_is_gone(
    successor: Callable[[aio.Client], aio.Client],
) -> None:
    async def learn() -> tuple[aio.Client, str]:
        async with Peer() as old, Peer() as new:
            hello = welcome()
            hello[3]["replicas"] = [new.address]
            old.hello = lambda number, options: hello
            client = aio.Client(old.address, set_as_default=False)
            await client.connect()
            return client, new.address

    async def go_on(client: aio.Client, address: str) -> None:
        async with Peer(address=address) as new:
            await client.connect("5s")
            assert len(new.hellos) == 1
            await client.close()

    first, address = asyncio.run(learn())
    asyncio.run(go_on(successor(first), address))


def test_inherited_replica_addresses_are_bounded_and_replaced_by_advertised() -> None:
    replicas = KnownReplicas(["a:1", "b:1"])
    replicas.update_advertised(["b:1", "c:1"])
    replicas.add(Learned(("d:1",)))
    assert replicas.all == ("a:1", "b:1", "d:1", "c:1")
    replicas.add(Learned(tuple(f"e:{number}" for number in range(1, 3 * ADDRESSES_MAX))))
    assert len(replicas.learned.addresses) == ADDRESSES_MAX
    replicas.update_advertised(["b:1", "c:1"])
    assert replicas.learned.addresses == ("c:1",)


@pytest.mark.parametrize("passed_on", [pickled, of_a_handle], ids=["client", "handle"])
async def test_unpickled_client_keeps_cluster_identity(passed_on: Callable[[aio.Client], aio.Client]) -> None:
    async with Peer() as peer:
        peer.hello = lambda number, options: welcome(cluster="P")
        async with aio.Client(peer.address, set_as_default=False) as client:
            copy = passed_on(client)
            await copy.connect()
            await copy.close()
        assert [options["cluster"] for options in peer.hellos] == ["", "P"]


def test_known_cluster_identity_is_not_overwritten_by_inherited_one() -> None:
    replicas = KnownReplicas(["a:1"])
    replicas.add(Learned((), "P"))
    replicas.add(Learned((), "Q"))
    assert replicas.learned == Learned((), "P")


@unconnected()
async def test_cluster_with_older_data_is_refused_and_both_causes_are_named(
    peer: Peer, client: aio.Client
) -> None:
    peer.hello = lambda number, options: welcome(session=500, cluster="c")
    await client.connect()
    peer.hello = lambda number, options: (
        refusal(Code.SESSION_LOST, "unknown") if options["session"] else welcome(session=7, cluster="c")
    )
    peer.connections[-1].transport.abort()
    await asyncio.sleep(1)
    with pytest.raises(NotConnected, match=r"older data .* restore .* stop its old .* rolled back.* recover"):
        await aio.Variable("v", client).set(1, timeout=5)


@unconnected()
async def test_predecessor_of_each_restored_cluster_is_refused(peer: Peer, client: aio.Client) -> None:
    async def write_to_cluster_at(session: int) -> None:
        Replicas(peer, session=session)
        peer.connections[-1].transport.abort()
        await let_pass(1)
        await aio.Variable("v", client).set(1, timeout=5)

    Replicas(peer, session=100)
    await client.connect()
    for session in (200, 300):
        await write_to_cluster_at(session)
        await write_to_cluster_at(session)  # a restart keeps the session
        with pytest.raises(NotConnected, match="older data"):
            await write_to_cluster_at(session - 1)
    assert len(peer.of(variables.Set)) == 4
