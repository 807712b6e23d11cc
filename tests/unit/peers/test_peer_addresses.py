"""A peer whose host name has several IP addresses is reached at whichever address works."""

import asyncio
from typing import Any
from unittest import mock

import pytest

from raftcoord.peers.dialling import HEAD_START_S, DialAttempt
from raftcoord.peers.transport import CONNECT_TIMEOUT_S
from raftcoord.runtime import LoopNetwork, MonotonicClock
from raftcoord.runtime.tls import NO_FILES, Certificate, TlsError
from tests.support.autojump_loop import jumping_loop, let_pass, until
from tests.support.fake_replica import elapsed
from tests.support.moving_hosts import MovingHosts
from tests.support.peer_node import Node

LIVE, OTHER_LIVE, SILENT, CLOSED = "10.0.0.1", "10.0.0.2", "fd00::1", "fd00::2"
CONNECTING_S = 0.05  # a handshake and the first backoff


def network_with(*ips: str, host: str = "b") -> MovingHosts:
    network = MovingHosts(**{host: [*ips]})
    network.live, network.closed = {LIVE, OTHER_LIVE}, {CLOSED}
    return network


async def start_pair(addresses: dict[str, str], network: MovingHosts) -> Node:
    """Start a and b, and return a. Only a can reach the other, by the host name that `network` has."""
    jumping_loop().inlines_threads = True
    [host] = network.names
    pair = {name: addresses[name] for name in "ab"}
    await Node("b", pair, network=MovingHosts()).start()
    return await Node("a", pair | {"b": pair["b"].replace("127.0.0.1", host)}, network=network).start()


@pytest.mark.parametrize("host", ["b", "localhost"], ids=["TLS", "plaintext"])
@pytest.mark.parametrize(
    "ips", [(SILENT, LIVE), (LIVE, SILENT), (CLOSED, LIVE), (SILENT, CLOSED, LIVE)], ids=" ".join
)
async def test_only_a_silent_address_delays_the_next_and_only_by_its_head_start(
    addresses: dict[str, str], host: str, ips: tuple[str, ...]
) -> None:
    a = await start_pair(addresses, network_with(*ips, host=host))
    await until(lambda: a.up)
    for _ in range(2):
        a.transport.close_links("the connection broke")
        took = elapsed()
        await until(lambda: a.up)
        assert took() < CONNECTING_S + (HEAD_START_S if ips[0] == SILENT else 0)
        await let_pass(2 * CONNECT_TIMEOUT_S)
        assert a.up == ["b"]


async def test_prompt_first_address_is_the_only_one_dialled(addresses: dict[str, str]) -> None:
    network = network_with(LIVE, OTHER_LIVE)
    network.connect_s[LIVE] = HEAD_START_S / 2
    a = await start_pair(addresses, network)
    await let_pass(1)
    assert (a.up, network.dialled) == (["b"], {LIVE: 1})


@pytest.mark.parametrize("second", [SILENT, CLOSED])
async def test_slow_address_is_not_abandoned_for_the_next(addresses: dict[str, str], second: str) -> None:
    network = network_with(LIVE, second)
    network.connect_s[LIVE] = 0.75 * CONNECT_TIMEOUT_S
    a = await start_pair(addresses, network)
    await until(lambda: a.up)
    assert network.dialled == {LIVE: 1, second: 1}


@pytest.mark.parametrize(
    ("ips", "expected"),
    [
        ((SILENT,), "TimeoutError: no response (fd00::1)"),
        ((SILENT, CLOSED), "TimeoutError: no response (fd00::1), ConnectionRefusedError: refused (fd00::2)"),
    ],
)
async def test_error_names_each_ip_address_with_its_result(
    addresses: dict[str, str], ips: tuple[str, ...], expected: str
) -> None:
    a = await start_pair(addresses, network_with(*ips))
    await until(lambda: a.transport.last_error("b"))
    assert a.transport.last_error("b") == f"{addresses['b'].replace('127.0.0.1', 'b')}: {expected}"


async def test_error_does_not_repeat_a_configured_ip_address(addresses: dict[str, str]) -> None:
    a = await start_pair(addresses, network_with("10.0.9.1", host="10.0.9.1"))
    await until(lambda: a.transport.last_error("b"))
    address = addresses["b"].replace("127.0.0.1", "10.0.9.1")
    assert a.transport.last_error("b") == f"{address}: TimeoutError: no response"


@pytest.mark.parametrize(
    ("ips", "is_proof"),
    [((CLOSED, CLOSED + "2"), True), ((SILENT, CLOSED), False), ((CLOSED, SILENT), False)],
)
async def test_roll_call_takes_a_peer_for_absent_only_if_every_address_refuses(
    addresses: dict[str, str], ips: tuple[str, ...], is_proof: bool
) -> None:
    network = network_with(*ips)
    network.closed.add(CLOSED + "2")
    a = await start_pair(addresses, network)
    assert not a.transport.poll_roll_call(60)
    await let_pass(2 * CONNECT_TIMEOUT_S)
    assert a.transport.poll_roll_call(60) == is_proof


def attempt_with(connect: Any, protocol: Any) -> DialAttempt:
    network = mock.Mock(LoopNetwork, connect=connect)
    return DialAttempt(network, protocol, "localhost:7401", Certificate(NO_FILES, MonotonicClock()))


async def test_simultaneous_connections_give_the_protocol_only_one() -> None:
    pending, protocol = [], mock.Mock()

    async def connect(factory: Any, host: str, port: int) -> None:
        pending.append((factory(), mock.Mock()))
        await let_pass(1)

    connecting = asyncio.ensure_future(attempt_with(connect, protocol).connect([LIVE, OTHER_LIVE]))
    await until(lambda: len(pending) == 2)
    for contender, transport in pending:
        contender.connection_made(transport)
    await connecting
    (_, won), (_, lost) = pending
    assert protocol.mock_calls == [mock.call.connection_made(won)]
    assert (won.mock_calls, lost.mock_calls) == ([mock.call.set_protocol(protocol)], [mock.call.close()])


@pytest.mark.parametrize("ips", [(LIVE, CLOSED), (CLOSED, LIVE)])
async def test_tls_error_outranks_a_refusal_at_another_address(ips: tuple[str, ...]) -> None:
    async def connect(factory: Any, host: str, port: int) -> None:
        raise ConnectionRefusedError if host == CLOSED else TlsError("the TLS handshake failed")

    with pytest.raises(TlsError):
        await attempt_with(connect, mock.Mock()).connect(ips)


async def test_refusal_counts_although_this_host_cannot_use_the_first_address() -> None:
    """As for `localhost` without IPv6. Otherwise the roll call would wait for every stopped peer."""

    async def connect(factory: Any, host: str, port: int) -> None:
        raise ConnectionRefusedError if host == "127.0.0.1" else OSError("address not available")

    with pytest.raises(ConnectionRefusedError):
        await attempt_with(connect, mock.Mock()).connect(["::1", "127.0.0.1"])
