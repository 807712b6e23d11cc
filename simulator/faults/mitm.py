"""Man-in-the-middle attacker on a random share of the simulated TLS connections.

The attacker never learns a secret, so neither end may trust it or fall back to plaintext. It has three
attacks:

- terminate TLS with its own certificate, and relay the traffic;
- make the TLS handshake fail, as if the peer did not support TLS;
- impersonate a replica.
"""

import asyncio
import random
from collections.abc import Callable
from hashlib import sha256
from typing import Any, Final

from raftcoord.peers.peer_link import PeerLink
from raftcoord.protocol.authentication import PROVE
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION, FrameDecoder, encode_frame
from raftcoord.server.net.connection import Connection, ConnectionState
from raftcoord.testing.world.interception import CERTIFICATE, Attack
from raftcoord.testing.world.violation import Violation

PROBABILITY: Final = 0.1
_AUTHENTICATED_STATES: Final = frozenset({ConnectionState.SESSION, ConnectionState.OBSERVER})


class ManInTheMiddle:
    """Attacks random connections until `until_s`, and checks that no attack succeeds.

    Args:
        fail: called with the violation when an attack succeeds.
    """

    def __init__(self, rng: random.Random, until_s: float, fail: Callable[[Violation], None]) -> None:
        self._rng = rng
        self._until_s = until_s
        self._fail = fail
        self.counts = dict.fromkeys(Attack, 0)

    def __repr__(self) -> str:
        return f"<ManInTheMiddle {self.counts}>"

    def draw(self, now: float) -> Attack | None:
        """Choose the attack on a connection that opens now, or None to leave it alone."""
        if now >= self._until_s or self._rng.random() >= PROBABILITY:
            return None
        trick = self._rng.choice(list(Attack))
        self.counts[trick] += 1
        return trick

    def check_decrypted(self, protocol: Any) -> None:
        """Check that an intercepted connection has not been authenticated."""
        is_client = isinstance(protocol, Connection) and protocol.state in _AUTHENTICATED_STATES
        if is_client or (isinstance(protocol, PeerLink) and protocol.was_up):
            self._fail(
                Violation("no man in the middle", f"{protocol!r} is trusted although it is intercepted")
            )

    def check_plain(self, protocol: Any) -> None:
        """Check that a link between two TLS-capable replicas has not come up in plaintext."""
        if isinstance(protocol, PeerLink) and protocol.was_up:
            self._fail(Violation("no man in the middle", f"{protocol!r} fell back to plaintext"))

    def pretend(self) -> Impostor:
        """Return a protocol that impersonates a replica."""
        return Impostor(self._fail)


class Impostor(asyncio.Protocol):
    """A fake replica that forges the challenge response. A client must not continue the handshake."""

    def __init__(self, fail: Callable[[Violation], None]) -> None:
        self._fail = fail
        self._decoder = FrameDecoder()
        self._transport: Any = None

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        for message in self._decoder.feed(data):
            # the peer is a replica, which expects authentication
            if len(message) != 4 or message[0] != MAGIC:
                self._transport.close()
            elif message[2] == PROVE:
                response = {
                    "nonce": b"n" * 32,
                    "proofs": [b"p" * 32],
                    "certificate": sha256(CERTIFICATE).digest(),
                }
                self._transport.write(encode_frame([MAGIC, PROTOCOL_VERSION, int(Code.OK), response]))
            else:
                self._fail(
                    Violation("no man in the middle", "a client with a token sent its hello to an impostor")
                )
