"""Somebody in between: what he does to some of the connections that are to be encrypted.

He never learns a secret, so no side may believe him, or go on without encryption because of him.

    PASSES_ON   decrypts: both ends see another certificate, and he passes on what they say
    PREVENTS    lets TLS fail, as if the other side did not know it
    PRETENDS    answers in place of a replica
"""

from __future__ import annotations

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
    """He is there until a certain time, and tries one of his tricks now and then.

    Args:
        fail: takes the violation that ends the run.
    """

    def __init__(self, rng: random.Random, until_s: float, fail: Callable[[Violation], None]) -> None:
        self._rng, self._until_s, self._fail = rng, until_s, fail
        self.counts = dict.fromkeys(Attack, 0)

    def __repr__(self) -> str:
        return f"<ManInTheMiddle {self.counts}>"

    def draw(self, now: float) -> Attack | None:
        """Return what he does to a connection that begins now."""
        if now >= self._until_s or self._rng.random() >= PROBABILITY:
            return None
        trick = self._rng.choice(list(Attack))
        self.counts[trick] += 1
        return trick

    def check_decrypted(self, protocol: Any) -> None:
        """Nobody may believe what comes over a connection that he decrypts."""
        is_client = isinstance(protocol, Connection) and protocol.state in _AUTHENTICATED_STATES
        if is_client or (isinstance(protocol, PeerLink) and protocol.was_up):
            self._fail(Violation("nobody in between", f"{protocol!r} is believed, and somebody decrypts it"))

    def check_plain(self, protocol: Any) -> None:
        """Two replicas that know TLS may not meet in plain text."""
        if isinstance(protocol, PeerLink) and protocol.was_up:
            self._fail(Violation("nobody in between", f"{protocol!r} goes on in plain text"))

    def pretend(self) -> Impostor:
        """Return what answers in place of a replica."""
        return Impostor(self._fail)


class Impostor(asyncio.Protocol):
    """Says that it knows the token, and would welcome any client."""

    def __init__(self, fail: Callable[[Violation], None]) -> None:
        self._fail = fail
        self._decoder = FrameDecoder()
        self._transport: Any = None

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        for message in self._decoder.feed(data):
            if len(message) != 4 or message[0] != MAGIC:  # a replica, which waits for a proof
                self._transport.close()
            elif message[2] == PROVE:
                response = {
                    "nonce": b"n" * 32,
                    "proofs": [b"p" * 32],
                    "certificate": sha256(CERTIFICATE).digest(),
                }
                self._transport.write(encode_frame([MAGIC, PROTOCOL_VERSION, int(Code.OK), response]))
            else:
                self._fail(Violation("nobody in between", "a client with a token greets an impostor"))
