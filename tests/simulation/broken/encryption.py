"""Planted bugs that let a man in the middle decrypt, downgrade or answer a connection."""

from collections.abc import Iterator
from typing import Any

from raftcoord.peers.dialling import DialAttempt
from raftcoord.peers.handshake import Handshake
from raftcoord.protocol import authentication
from raftcoord.protocol.addresses import parse_address
from raftcoord.protocol.authentication import ClientAuthExchange
from raftcoord.runtime.tls import TlsError
from tests.simulation.broken.registry import patched, variant


@variant
def client_skips_replica_proof() -> Iterator[None]:
    """The client does not verify the replica's proof."""

    def broken(self: Any, message: Any) -> bytes:
        parts = (self.credential.name.encode(), self.nonce, message[3]["nonce"], self.certificate)
        return authentication.compute_proof(self.credential.key, authentication._CLIENT_LABEL, parts)

    with patched(ClientAuthExchange, respond=broken):
        yield


@variant
def identity_revealed_before_authentication() -> Iterator[None]:
    """A replica reveals its identity and its peers' addresses before the peer has authenticated."""

    def broken(self: Handshake, *, certificate: bytes = b"") -> bytes:
        return self.make_hello("", certificate=certificate)[0]

    with patched(Handshake, make_anonymous_hello=broken):
        yield


@variant
def proofs_without_channel_binding() -> Iterator[None]:
    """Authentication proofs are not bound to the certificate that the client saw."""
    prove = authentication.compute_proof

    def broken(key: bytes, label: bytes, parts: Any) -> bytes:
        parts = tuple(parts)
        return prove(key, label, parts[:-1] if len(parts) == 4 else parts)

    with patched(authentication, compute_proof=broken):
        yield


@variant
def replicas_ignore_certificates() -> Iterator[None]:
    """Replicas do not compare the certificate that one presented with the certificate that the other saw."""
    check = Handshake.check_certificate

    def broken(self: Any, hello: Any, certificate: bytes) -> None:
        if not certificate:
            check(self, hello, certificate)

    with patched(Handshake, check_certificate=broken):
        yield


@variant
def replicas_fall_back_to_plaintext() -> Iterator[None]:
    """A replica falls back to plaintext when TLS fails."""
    open_connection = DialAttempt._open

    async def broken(self: Any, ip: str, protocol: Any) -> None:
        try:
            await open_connection(self, ip, protocol)
        except TlsError:
            await self._network.connect(lambda: protocol, ip, parse_address(self._address)[1])

    with patched(DialAttempt, _open=broken):
        yield
