"""Listeners bind every address of their host that is available, and "[::]" is dual-stack."""

import asyncio
import errno
import os
import socket
import ssl
from pathlib import Path
from typing import Any

import pytest

from raftcoord.runtime import LoopNetwork, MonotonicClock
from raftcoord.runtime.listener import Listener, ListenerLimits
from raftcoord.runtime.network import bind_any_port
from raftcoord.runtime.tls import NO_FILES, Certificate
from raftcoord.server.config.settings import ConfigError
from tests.support.loopback import has_ipv6_loopback
from tests.support.server_harness import free_address, make_config, serving

needs_ipv6 = pytest.mark.skipif(not has_ipv6_loopback(), reason="this machine has no IPv6")


@needs_ipv6
@pytest.mark.parametrize("host", ["::", "0:0::0"])
async def test_ipv6_wildcard_listener_is_dual_stack(host: str) -> None:
    network, port = LoopNetwork(), int(free_address().rpartition(":")[2])
    listener = await network.listen(asyncio.Protocol, host, port)
    for address in ("127.0.0.1", "::1"):
        transport, _ = await network.connect(asyncio.Protocol, address, port)
        transport.close()
    with pytest.raises(OSError, match="in use"):
        await network.listen(asyncio.Protocol, host, port)
    listener.close()
    await listener.wait_closed()


@needs_ipv6
async def test_all_replica_ports_accept_ipv4_on_ipv6_wildcard(tmp_path: Path) -> None:
    ports = {
        setting: free_address().rpartition(":")[2] for setting in ("listen", "peer_listen", "ops_listen")
    }
    addresses: dict[str, Any] = {setting: f"[::]:{port}" for setting, port in ports.items()}
    async with serving(tmp_path, advertise=f"127.0.0.1:{ports['listen']}", **addresses):
        for port in ports.values():
            _, writer = await asyncio.open_connection("127.0.0.1", int(port))
            writer.close()
            await writer.wait_closed()


@pytest.mark.parametrize("host", ["[::]", "[0::0]", "0.0.0.0"])
def test_wildcard_listen_address_requires_advertise_setting(host: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="advertise: must be set"):
        make_config(tmp_path, listen=f"{host}:7400")


def without_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make IPv6 sockets fail, as on a kernel without IPv6 support."""
    create = socket.socket

    def create_socket(family: int = socket.AF_INET, *others: Any, **named: Any) -> socket.socket:
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
        return create(family, *others, **named)

    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    monkeypatch.setattr(socket, "socket", create_socket)


@pytest.mark.parametrize("host", ["::", "localhost"])
async def test_listener_falls_back_to_ipv4_without_ipv6_support(
    host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    both = [
        (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("::1", 0, 0, 0)),
        (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", 0)),
    ]
    port = int(free_address().rpartition(":")[2])
    with monkeypatch.context() as patched:
        without_ipv6(patched)
        if host == "localhost":  # /etc/hosts lists both addresses, even without IPv6
            patched.setattr(socket, "getaddrinfo", lambda *_, **__: both)
        listener = await LoopNetwork().listen(asyncio.Protocol, host, port)
        if host == "localhost":
            bind_any_port(host).close()
        else:
            with pytest.raises(OSError, match="not supported"):
                await LoopNetwork().listen(asyncio.Protocol, "::1", port)
    with socket.create_connection(("127.0.0.1", port)):
        listener.close()
    await listener.wait_closed()


async def test_listener_tolerates_setsockopt_failure_on_accepted_socket(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On macOS, `setsockopt` fails once the client has disconnected."""
    set_option = socket.socket.setsockopt

    def refuse_once(self: socket.socket, level: int, *others: Any) -> None:
        if level == socket.IPPROTO_TCP:
            monkeypatch.undo()
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        set_option(self, level, *others)

    reported: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
    network, port = LoopNetwork(), int(free_address().rpartition(":")[2])
    connected = asyncio.Event()

    class Server(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            connected.set()
            transport.close()

    listener = await network.listen(Server, "127.0.0.1", port)
    with socket.create_connection(("127.0.0.1", port)) as client:
        monkeypatch.setattr(socket.socket, "setsockopt", refuse_once)
        client.sendall(b"x")
        await connected.wait()
    listener.close()
    await listener.wait_closed()
    assert reported == []


async def test_refused_tls_handshakes_are_logged_once_with_host_and_reason(
    caplog: pytest.LogCaptureFixture,
) -> None:
    listening = socket.create_server(("127.0.0.1", 0))
    listening.setblocking(False)
    certificate = Certificate(NO_FILES, MonotonicClock())
    listener = Listener([listening], asyncio.Protocol, certificate, ListenerLimits())
    outdated = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    outdated.maximum_version = ssl.TLSVersion.TLSv1_2
    for _ in range(3):
        with pytest.raises(ssl.SSLError):
            await asyncio.open_connection(*listening.getsockname(), ssl=outdated, server_hostname="chosen")
    listener.close()
    await listener.wait_closed()
    logged = [
        record.message
        for record in caplog.records
        if record.levelname == "WARNING" and record.name.startswith("raftcoord")
    ]
    assert logged == ["tls_handshake_refused peer=127.0.0.1 reason=UNSUPPORTED_PROTOCOL"]
