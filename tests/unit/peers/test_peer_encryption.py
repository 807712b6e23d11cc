"""Peer connections are encrypted, and a man in the middle can neither downgrade nor read them."""

import shutil
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftcoord.peers import dialling
from raftcoord.runtime import LoopNetwork, MonotonicClock
from raftcoord.runtime.tls import NO_FILES, Certificate, TlsFiles, _generate_self_signed, channel_binding
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.peer_node import Node
from tests.support.server_harness import free_address
from tests.support.tcp_relay import Relay, listen


@pytest.fixture(autouse=True)
def _force_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Force TLS: on loopback, these replicas would otherwise use plaintext."""
    monkeypatch.setattr(dialling, "is_loopback", lambda host: False)


async def test_non_loopback_peer_connection_uses_tls(addresses: dict[str, str]) -> None:
    a, b = (Node(name, addresses) for name in "ab")
    await a.start()
    await b.start()
    await until(lambda: a.up == ["b"] and b.up == ["a"])
    for node in (a, b):
        (link,) = node.transport._links.values()
        assert len(channel_binding(link._transport)) == 32


@pytest.mark.parametrize("tls", [True, False])
async def test_peer_handshake_detects_man_in_the_middle(tls: bool) -> None:
    """The relay either presents its own certificate, or uses plaintext as if the peer did not support TLS."""
    own, relay_address, nowhere = free_address(), free_address(), free_address()
    a, b = Node("a", {"a": nowhere, "b": relay_address}), Node("b", {"a": free_address(), "b": own})
    certificate = Certificate(NO_FILES, MonotonicClock()) if tls else None
    await listen(relay_address, lambda: Relay(own, tls=tls), certificate)
    await b.start()
    await a.start()
    await until(lambda: ("a man in the middle" if tls else "TlsError") in (a.transport.last_error("b") or ""))
    await let_pass(5)
    assert a.events == b.events == []


class PlainNetwork(LoopNetwork):
    """A network layer without TLS."""

    async def listen(self, factory: Any, host: str, port: int, *options: Any) -> Any:
        return await super().listen(factory, host, port)

    async def connect(self, factory: Any, host: str, port: int, **options: Any) -> Any:
        return await super().connect(factory, host, port)


async def test_dialer_never_falls_back_to_plaintext(addresses: dict[str, str]) -> None:
    a = Node("a", addresses)
    b = Node("b", {**addresses, "a": free_address()}, network=PlainNetwork())
    for node in (b, a):
        await node.start()
    await let_pass(5)
    assert a.events == b.events == []
    assert "TlsError" in (a.transport.last_error("b") or "")


def write_certificate(directory: Path) -> TlsFiles:
    """Write a new certificate and its key."""
    directory.mkdir()
    for name, data in zip(("cert", "key"), _generate_self_signed(), strict=True):
        (directory / name).write_bytes(data)
    return TlsFiles(str(directory / "cert"), str(directory / "key"))


@pytest.mark.parametrize("is_signed", [True, False])
async def test_configured_ca_admits_only_peers_with_trusted_certificate(
    addresses: dict[str, str], is_signed: bool, tmp_path: Path
) -> None:
    files = write_certificate(tmp_path / "files")
    a, b = (Node(name, addresses) for name in "ab")
    a.handshake.certificate = Certificate(replace(files, ca=files.cert), MonotonicClock())
    if is_signed:
        b.handshake.certificate = Certificate(files, MonotonicClock())
    for node in (a, b):
        await node.start()
    if is_signed:
        await until(lambda: a.up and b.up)
    else:
        await until(lambda: "self-signed" in (a.transport.last_error("b") or ""))
        await let_pass(5)
        assert a.up == b.up == []


async def test_ca_reload_applies_to_new_peer_connections_only(
    addresses: dict[str, str], tmp_path: Path
) -> None:
    """The new CAs apply to new connections. Existing connections stay open."""
    ca_file = tmp_path / "ca"
    a, b = (Node(name, addresses) for name in "ab")
    of_a, of_b = (write_certificate(tmp_path / name) for name in "ab")
    a.handshake.certificate = Certificate(replace(of_a, ca=str(ca_file)), LoopClock())
    b.handshake.certificate = Certificate(of_b, LoopClock())
    shutil.copy(of_a.cert, ca_file)
    for node in (a, b):
        await node.start()
    await until(lambda: "self-signed" in (a.transport.last_error("b") or ""))

    shutil.copy(of_b.cert, ca_file)
    await until(lambda: a.up == ["b"] and b.up == ["a"])

    shutil.copy(of_a.cert, ca_file)
    await let_pass(5)
    assert a.up == ["b"]
    assert b.up == ["a"]
    for link in a.transport._links.values():
        link._transport.abort()
    await until(lambda: "self-signed" in (a.transport.last_error("b") or ""))
    await let_pass(5)
    assert a.up == b.up == []


@pytest.mark.parametrize(
    ("of_a", "of_b", "met"),
    [
        (("new", "old"), ("old", None), True),
        (("old", None), ("new", "old"), True),
        (("new", "old"), ("new", None), True),
        (("new", None), ("new", "old"), True),
        (("new", None), ("old", None), False),
        (("new", None), ("", "old"), False),
        (("new", ""), ("", None), True),
        (("", None), ("new", ""), True),
        (("new", ""), ("new", None), True),
    ],
)
async def test_secret_rotation_connects_peers_that_share_old_or_new_secret(
    addresses: dict[str, str], of_a: tuple[str, str | None], of_b: tuple[str, str | None], met: bool
) -> None:
    nodes = [
        Node(name, addresses, secret=secret, secret_old=secret_old)
        for name, (secret, secret_old) in zip("ab", (of_a, of_b), strict=True)
    ]
    for node in nodes:
        await node.start()
    if met:
        await until(lambda: all(node.up for node in nodes))
    else:
        await until(lambda: "secrets" in (nodes[0].transport.last_error("b") or ""))
        assert not any(node.up for node in nodes)
