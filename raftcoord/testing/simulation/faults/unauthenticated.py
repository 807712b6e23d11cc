"""Strangers: they know where replicas listen, and no secret. They come again whenever they are cut off.

Some say nothing. Others send odd frames, or profiles and reasons of replicas that they made up.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any, Final

from raftcoord.members.peer_hello import NONCE_BYTES, PEER_VERSION, PeerHello, pack_profile
from raftcoord.protocol.authentication import PROVE
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION, encode_frame
from raftcoord.storage.data_directory import id_of
from raftcoord.testing.simulation.checked_host import JudgedHost
from raftcoord.testing.world.hosts import CLIENT_PORT
from raftcoord.testing.world.process import Process
from raftcoord.testing.world.violation import Violation

SAID: Final = "made-up"  # is in all texts of strangers
AGAIN_S: Final = 0.1
_IDENTITY: Final = "5" * 32
_ADDRESS: Final = b":740"  # is in each address of a replica, and so in each profile


def _profile(rng: random.Random) -> bytes:
    """Return the profile of a replica that does not exist, or that claims to be another one."""
    name, joins = rng.choice((("r1", False), ("r2", False), ("r3", False), (SAID, True)))
    return pack_profile(
        PeerHello(
            version=PEER_VERSION,
            sender=id_of(name, _IDENTITY, joins=joins),
            name=name,
            receiver=rng.choice(("", "r1", "r2", "r3")),
            identity=_IDENTITY,
            start=SAID,
            epoch=1,
            names=[name, SAID],
            members=rng.choice(({}, {name: _IDENTITY, SAID: _IDENTITY})),
            is_member=rng.random() < 0.7,
            removed=rng.random() < 0.5,
            remembers=rng.choice(([], [_IDENTITY, SAID])),
            holds=rng.random() < 0.5,
            peer_address=f"{SAID}:1",
            client_address=f"{SAID}:2",
            addresses={"r1": f"{SAID}:3"},
            voters=[SAID],
            nonce=rng.randbytes(NONCE_BYTES),
            awaits=rng.random() < 0.5,
            proves_first=rng.random() < 0.5,
        )
    )


def _frames(rng: random.Random) -> bytes:
    """Return what a stranger says on one connection."""
    question = {"token": SAID, "nonce": bytes(32)}
    odd: tuple[Callable[[], bytes], ...] = (
        lambda: rng.randbytes(rng.randrange(1, 200)),
        lambda: b"\xff\xff\xff\xff",
        lambda: encode_frame(["refused", SAID]),
        lambda: encode_frame([rng.randbytes(32)]),
        lambda: encode_frame([MAGIC, PROTOCOL_VERSION, PROVE, question]),
        lambda: encode_frame([MAGIC, PROTOCOL_VERSION, "session", {"nonce": SAID}]),
        lambda: encode_frame([_profile(rng)]),
        lambda: encode_frame([_profile(rng)]),
    )
    return b"".join(rng.choice(odd)() for _ in range(rng.choice((1, 1, 2, 4))))


class Stranger(asyncio.Protocol):
    """One connection."""

    def __init__(self, said: bytes, heard: Callable[[bytes], None], ended: Callable[[], None]) -> None:
        self._said, self._heard, self._ended = said, heard, ended

    def connection_made(self, transport: Any) -> None:
        transport.write(self._said)

    def data_received(self, data: bytes) -> None:
        self._heard(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._ended()


class Strangers:
    """Keeps a number of connections to one replica open, until their process ends.

    Args:
        connect: opens a connection to a port of the replica.
        fail: takes the violation that ends the run.
    """

    def __init__(
        self,
        host: JudgedHost,
        process: Process,
        rng: random.Random,
        connect: Callable[[Callable[[], asyncio.Protocol], int], Any],
        fail: Callable[[Violation], None],
    ) -> None:
        self._host, self._process, self._rng = host, process, rng
        self._connect, self._fail = connect, fail

    def __repr__(self) -> str:
        return f"<Strangers at {self._host.name}>"

    def come(self) -> None:
        """Open one of the connections, and another one when it is cut off."""
        port = self._rng.choice((CLIENT_PORT, self._host.port, self._host.port))
        must_be_silent = port == self._host.port and self._is_guarded

        def heard(data: bytes) -> None:
            if must_be_silent and _ADDRESS in data:
                text = f"{self._host.name} has told strangers where replicas are"
                self._fail(Violation("others notice nothing", text))

        def ended() -> None:
            self._process.loop.call_later(AGAIN_S, self.come)

        said = _frames(self._rng)

        async def connect() -> None:
            try:
                await self._connect(lambda: Stranger(said, heard, ended), port)
            except OSError:  # the replica is down
                ended()

        self._process.spawn(connect())

    @property
    def _is_guarded(self) -> bool:
        """Whether the replica has learned that its cluster has version 3, be it before its last start."""
        view = self._host.view
        return view is not None and view.engine._recovered.admission.is_guarded

    def check(self) -> None:
        """Nothing that they said may be shown to others."""
        server = self._host.server
        if server is not None and SAID in repr(server.engine_status()):
            text = f"{self._host.name} shows what strangers said: {server.engine_status()!r}"
            self._fail(Violation("others notice nothing", text))
