"""One TCP connection to another replica: handshake first, then messages both ways.

Invariants:
  1. Before the end of the handshake a frame has at most `PROFILE_BYTES_MAX` bytes, and only messages of the
     handshake are accepted.
  2. Every later message carries the epoch that its sender announced; another epoch closes the connection.
  3. What the other side says of itself, or as a reason, is heeded only after its proof. `Unproved` is the one
     refusal before that.
  4. At most `WRITE_BUFFER_BYTES_MAX` bytes wait to be written; beyond that the connection is closed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final

from raftcoord.members.peer_hello import PeerHello, Refused, Unproved, is_text, parse_profile
from raftcoord.peers import messages as m
from raftcoord.peers.handshake import Handshake
from raftcoord.protocol.frames import FrameDecoder, FrameError, decode_payload, encode_frame
from raftcoord.runtime.load_shedding import host_of
from raftcoord.runtime.tls import certificate_of
from raftcoord.storage.errors import FatalError

logger = logging.getLogger(__name__)

PROFILE_BYTES_MAX: Final = 64 * 1024
UNPROVED: Final = "it has not proved that it knows the secret, so its reasons do not count; its log has them"
WRITE_BUFFER_BYTES_MAX: Final = 64 * 1024 * 1024


class PeerLink(asyncio.Protocol):
    """Either end of a connection between two replicas.

    Args:
        on_up: called with (link, profile of the other side) after the handshake.
        on_down: called with (link, reason) when the connection is closed.
        on_message: called with (name of the other side, envelope) for every well-formed message.
        objection: returns why the other side cannot be connected now, or None.
        on_fatal: called when this replica cannot store the identity of a peer, and so must stop.
        dial: id of the replica that was dialled, empty if any one will do; None on the accepting side.
        tells: whether the dialled replica may learn of this one before a proof on this connection.
        frame_bytes_max: bound on one frame once the handshake is done.
    """

    def __init__(
        self,
        *,
        on_up: Callable[[PeerLink, PeerHello], None],
        on_down: Callable[[PeerLink, str], None],
        on_message: Callable[[str, m.Envelope], None],
        on_fatal: Callable[[BaseException], None],
        objection: Callable[[PeerHello], str | None],
        handshake: Handshake,
        dial: str | None,
        tells: bool,
        frame_bytes_max: int,
    ) -> None:
        self._tells = tells
        self._on_up, self._on_down = on_up, on_down
        self._on_peer_message, self._on_fatal, self._objection = on_message, on_fatal, objection
        self._handshake = handshake
        self._dial = dial
        self._decoder = FrameDecoder(PROFILE_BYTES_MAX, bytes)  # what a payload is depends on those before it
        self._frame_bytes_max = frame_bytes_max
        self._transport: Any = None
        self._own_profile = b""
        self._own_epoch = self._their_epoch = 0
        self._is_fixed = False  # whether the other side knows the fixed layout of messages
        self._their_profile: tuple[bytes, PeerHello] | None = None
        self._expect: Callable[[bytes], None] = self._on_dialer_profile if dial is None else self._on_welcome
        self._reason = "closed by the other side"
        self.peer = dial or ""
        self.address = ""  # that was dialled
        self.wants_tls = False  # for this address
        self._remembered: list[str] = []  # of the other side, when our profile was made
        self.is_up = False
        self.was_up = False
        self.was_refused = False
        self.is_proven = False  # the other side knows the secret
        self.is_of_old_release = False  # and must be told all before it goes on
        self.is_closed = False
        self.received_since_check = True

    def __repr__(self) -> str:
        return f"<PeerLink peer={self.peer or '?'} up={self.is_up} epoch={self._own_epoch}>"

    @property
    def dialled(self) -> str | None:
        """The id that this side has dialled, empty for any; None if the other side has dialled."""
        return self._dial

    @property
    def host(self) -> str:
        """Where the other side is; empty if that is unknown."""
        return host_of(self._transport)

    @property
    def is_unproven(self) -> bool:
        """Whether somebody has dialled who has not proved that he knows the secret."""
        return self._dial is None and not self.is_proven

    @property
    def is_unused(self) -> bool:
        """Whether the connection was never made (the dial failed)."""
        return self._transport is None

    # asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        if self.is_closed:  # closed before it was made
            transport.close()
            return
        if self._dial is not None:
            self._expect = self._on_acceptor_profile
            if self._tells:
                self._introduce(self._dial)
            else:
                self._own_profile = self._handshake.make_blank(
                    certificate=self._certificate, wants_tls=self.wants_tls
                )
                self._write([self._own_profile])

    def _introduce(self, dial: str) -> None:
        """Tell the acceptor who has dialled."""
        self._own_profile, self._own_epoch = self._handshake.make_profile(
            dial, certificate=self._certificate, wants_tls=self.wants_tls
        )
        self._remembered = self._handshake.lives.remembered_of(dial)
        self._write([self._own_profile])

    def data_received(self, data: bytes) -> None:
        self.received_since_check = True
        try:
            for payload in self._decoder.feed(data):
                self._expect(payload)
        except FrameError as error:
            self.close(str(error) if self.was_refused else f"malformed: {error}")
        except Refused as refusal:
            self._write(["refused", str(refusal)])
            self.was_refused = True
            heeded = self.is_proven or isinstance(refusal, Unproved)
            self.close(f"refused: {refusal if heeded else UNPROVED}")
        except FatalError as error:
            self.close(f"{self._handshake.id} has failed")  # which is told as a problem of the other side
            self._on_fatal(error)

    def connection_lost(self, error: Exception | None) -> None:
        if error is not None:
            self._reason = f"{type(error).__name__}: {error}"
        self._finish()

    def _finish(self) -> None:
        if not self.is_closed:
            self.is_closed, self.is_up = True, False
            self._on_down(self, self._reason)

    def close(self, reason: str) -> None:
        """Close once, and report the reason."""
        if not self.is_closed:
            self._reason = reason
            if self._transport is not None:
                self._transport.close()
            self._finish()

    # Handshake

    @property
    def _certificate(self) -> bytes:
        return certificate_of(self._transport)

    def _write(self, message: Any) -> None:
        if not self.is_closed:
            self._transport.write(encode_frame(message))

    def _take_profile(self, packed: Any) -> PeerHello:
        if type(packed) is not bytes:
            raise FrameError("not a profile of a replica")
        profile = parse_profile(packed)
        self._their_profile = (packed, profile)
        return profile

    def _parts(self, payload: bytes, count: int) -> list[Any]:
        frame = decode_payload(payload)
        if type(frame) is list and len(frame) == 2 and frame[0] == "refused" and type(frame[1]) is str:
            self.was_refused = True
            heeded = self.is_proven and is_text(frame[1])
            raise FrameError(f"the other side refused: {frame[1][:500] if heeded else UNPROVED}")
        if type(frame) is not list or len(frame) != count:
            raise FrameError("malformed handshake")
        return frame

    def _on_dialer_profile(self, payload: bytes) -> None:
        (packed,) = self._parts(payload, 1)
        profile = self._take_profile(packed)
        if profile.proves_first and not self.is_proven:
            self._own_profile = self._handshake.make_blank(certificate=self._certificate)
            self._write([self._own_profile, self._proofs_for(profile, packed)])
            self._expect = self._on_first_proof
            return
        if self._handshake.sends_away(profile):
            self._own_profile = self._handshake.make_farewell(profile, certificate=self._certificate)
            self._write([self._own_profile, self._proofs_for(profile, packed)])
            self._expect = self._on_farewell_heard
            if self.is_proven:
                logger.warning("older_cluster_sent_away peer=%s host=%s", profile.sender, self.host)
            return
        if self._handshake.is_known_otherwise(profile):
            self._own_profile = self._handshake.make_question(
                profile, certificate=self._certificate, is_proven=self.is_proven
            )
            self._write([self._own_profile, self._proofs_for(profile, packed)])
            self._expect = self._on_answer
            return
        if not self.is_proven:
            self._handshake.refuse_old()
        elif self._handshake.invites(profile):
            self._own_profile, _ = self._handshake.make_profile(
                profile.sender, profile, certificate=self._certificate
            )
            self._write([self._own_profile, self._proofs_for(profile, packed)])
            self.close("it begins again, to join")  # nothing of the replica that it was is stored here
            return
        self._handshake.check_profile(profile)
        self.peer = profile.sender
        self._refuse_twin(profile)
        self._own_profile, self._own_epoch = self._handshake.make_profile(
            profile.sender, profile, certificate=self._certificate
        )
        self._remembered = self._handshake.lives.remembered_of(profile.sender)
        self._write([self._own_profile, self._proofs_for(profile, packed)])
        self._expect = self._on_dialer_proof

    def _proofs_for(self, profile: PeerHello, packed: bytes) -> bytes:
        """Return the proof of each secret, or one for a dialer that knows no other form."""
        make = self._handshake.proofs if profile.knows_tls else self._handshake.proof
        return make(b"acceptor", packed, self._own_profile)

    def _take_dialer_proof(self, payload: bytes) -> PeerHello:
        """Return the profile of the dialer, which has proved that it knows the secret."""
        assert self._their_profile is not None
        (proof,) = self._parts(payload, 1)
        packed, profile = self._their_profile
        self._handshake.check_proof(b"dialer", packed, self._own_profile, proof)
        self.is_proven = True
        return profile

    def _on_first_proof(self, payload: bytes) -> None:
        """The dialer may say who it is."""
        profile = self._take_dialer_proof(payload)
        self._handshake.check_certificate(profile, self._certificate, wants_tls=profile.wants_tls)
        self._expect = self._on_dialer_profile

    def _on_answer(self, payload: bytes) -> None:
        """A member proves that it knows this replica by another identity."""
        self._handshake.heed_expectation(self._take_dialer_proof(payload))

    def _on_farewell_heard(self, payload: bytes) -> None:
        raise Refused("this replica was removed: its cluster was restored without it")

    def _on_acceptor_profile(self, payload: bytes) -> None:
        packed, proof = self._parts(payload, 2)
        profile = self._take_profile(packed)
        secret = self._handshake.check_proof(b"acceptor", self._own_profile, packed, proof)
        self._handshake.check_certificate(profile, self._certificate, wants_tls=self.wants_tls)
        was_proven, self.is_proven = self.is_proven, True
        if profile.proves_first and not was_proven:  # it may be told all now
            self._write([self._handshake.proof(b"dialer", self._own_profile, packed, secret)])
            self._introduce(self._dial or "")
            return
        if not (self._tells or was_proven):
            self.is_of_old_release = True
            self.close("its release is older than that of the cluster")
            return
        self._handshake.follow_invitation(profile)
        # Whoever has that place now may know that this replica was removed: `heed` ends it after a proof.
        if self._dial and profile.sender != self._dial and not profile.removed:
            raise Refused(f"expected replica {self._dial!r}, found {profile.sender!r}")
        self.peer = profile.sender
        self._handshake.check_profile(profile)
        self._handshake.heed(profile)
        if not self._dial and self._handshake.lives.remembered_of(profile.sender):
            raise Refused(f"found {profile.sender!r}, which is known: it is dialled again under its id")
        if profile.holds:
            self._meet(profile)
        self._write([self._handshake.proof(b"dialer", self._own_profile, packed, secret)])
        if not profile.holds:  # with the proof, it sees that itself
            raise Refused(f"the folder of {profile.sender!r} is empty, or older than what it acknowledged")
        self._decoder.frame_bytes_max = self._frame_bytes_max
        self._expect = self._on_welcome

    def _on_dialer_proof(self, payload: bytes) -> None:
        profile = self._take_dialer_proof(payload)
        self._handshake.check_certificate(profile, self._certificate, wants_tls=profile.wants_tls)
        self._handshake.refuse_removed(profile)
        self._handshake.heed(profile)
        self._meet(profile, has_stored=True)
        self._write(["welcome"])
        self._decoder.frame_bytes_max = self._frame_bytes_max
        self._come_up()

    def _on_welcome(self, payload: bytes) -> None:
        if self._parts(payload, 1) != ["welcome"]:
            raise FrameError("malformed handshake")
        assert self._their_profile is not None
        self._handshake.lives.stored_by(self._their_profile[1].sender)
        self._come_up()

    def _meet(self, profile: PeerHello, *, has_stored: bool = False) -> None:
        self._refuse_twin(profile)  # which must not be remembered
        self._handshake.meet(profile, self._remembered, has_stored=has_stored)

    def _refuse_twin(self, profile: PeerHello) -> None:
        if (objection := self._objection(profile)) is not None:
            raise Refused(objection)

    def _come_up(self) -> None:
        assert self._their_profile is not None
        profile = self._their_profile[1]
        # Another connection may have changed meanwhile who is known, and who is connected.
        self._handshake.check_profile(profile)
        self._refuse_twin(profile)
        self._handshake.accept(profile)
        self._their_epoch, self._is_fixed = profile.epoch, profile.knows_tls  # they came in the same release
        self.is_up = self.was_up = True
        self._expect = self._on_message
        self._on_up(self, profile)

    @property
    def start(self) -> str:
        """The start of the other side; empty before its profile."""
        return "" if self._their_profile is None else self._their_profile[1].start

    # Messages

    def _on_message(self, payload: bytes) -> None:
        envelope = m.decode(payload)
        if envelope["epoch"] != self._their_epoch:
            raise FrameError("a message of another connection")
        if self.is_up:
            self._on_peer_message(self.peer, envelope)

    def send(self, envelope: m.Envelope) -> None:
        """Send one message; drop it if the link is not up."""
        if not self.is_up:
            return
        envelope["epoch"] = self._own_epoch
        self._transport.write(m.encode(envelope, is_fixed=self._is_fixed))
        if self._transport.get_write_buffer_size() > WRITE_BUFFER_BYTES_MAX:
            self.close("the other side does not read")
