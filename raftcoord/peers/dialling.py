"""Connects to another replica: over TLS, unless it is on this machine, or does not know TLS.

Replicas of release 0.1.0 speak plain text only, so a dialer tries that when TLS failed. Somebody in between
can make it fail as well. So both say in their profiles whether they know TLS, and refuse plain text if both
do (`handshake.py`). The proofs cover the profiles.
"""

from __future__ import annotations

import asyncio

from raftcoord.protocol.addresses import is_loopback, parse_address
from raftcoord.runtime import Network
from raftcoord.runtime.tls import Certificate, TlsError


def wants_tls(address: str, certificate: Certificate) -> bool:
    """Whether a connection to this address must be encrypted, if the replica there knows how."""
    return certificate.has_ca or not is_loopback(parse_address(address)[0])


async def dial(
    network: Network, protocol: asyncio.BaseProtocol, address: str, certificate: Certificate
) -> None:
    """Connect a protocol with the replica at an address.

    Raises:
        OSError, ValueError: that failed.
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
