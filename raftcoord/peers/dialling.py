"""Dials a peer, over TLS unless it is on the loopback interface or does not support TLS.

Release 0.1.0 speaks only plaintext, so the dialer falls back to that when TLS fails. A man in the middle
could force the fallback. To prevent this downgrade, both hellos state whether the sender supports TLS, the
proofs cover the hellos, and plaintext is rejected if both sides support TLS (`handshake.py`). With a CA
configured, TLS is always required.
"""

from __future__ import annotations

import asyncio

from raftcoord.protocol.addresses import is_loopback, parse_address
from raftcoord.runtime import Network
from raftcoord.runtime.tls import Certificate, TlsError


def wants_tls(address: str, certificate: Certificate) -> bool:
    """Whether a connection to `address` must use TLS, provided that the peer supports it."""
    return certificate.has_ca or not is_loopback(parse_address(address)[0])


async def dial(
    network: Network, protocol: asyncio.BaseProtocol, address: str, certificate: Certificate
) -> None:
    """Connect `protocol` to the replica at `address`.

    Raises:
        OSError: the connection failed.
        ValueError: the address is invalid.
    """
    host, port = parse_address(address)
    if wants_tls(address, certificate):
        try:
            await network.connect(lambda: protocol, host, port, tls=True, certificate=certificate)
            return
        except TlsError:
            if certificate.has_ca:
                raise
    await network.connect(lambda: protocol, host, port)
