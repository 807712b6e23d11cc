"""One TCP connection to another replica: handshake first, then messages both ways.

Invariants:
  1. Before the end of the handshake a frame has at most `HELLO_BYTES_MAX` bytes, and only messages of the
     handshake are accepted.
  2. Every later message carries the epoch that its sender announced; another epoch closes the connection.
  3. What the other side says of itself, or as a reason, is heeded only after its proof. `PeerUnauthenticated` is the one
     refusal before that.
  4. At most `WRITE_BUFFER_BYTES_MAX` bytes wait to be written; beyond that the connection is closed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final

from raftcoord.members.peer_hello import (
    PeerHello,
    PeerRejected,
    PeerUnauthenticated,
    is_printable,
    parse_hello,
)
from raftcoord.peers import messages as m
from raftcoord.peers.handshake import Handshake
from raftcoord.protocol.frames import FrameDecoder, FrameError, decode_payload, encode_frame
from raftcoord.runtime.load_shedding import peer_host
from raftcoord.runtime.tls import channel_binding
from raftcoord.storage.errors import FatalError

logger = logging.getLogger(__name__)

HELLO_BYTES_MAX: Final = 64 * 1024
UNAUTHENTICATED_REASON: Final = (
    "it has not proved that it knows the secret, so its reasons do not count; its log has them"
)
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
        rejection_reason: Callable[[PeerHello], str | None],
        handshake: Handshake,
        dial: str | None,
        skips_preauth: bool,
        frame_bytes_max: int,
    ) -> None:
        self._skips_preauth = skips_preauth
        self._on_up, self._on_down = on_up, on_down
        self._on_peer_message, self._on_fatal, self._rejection_reason = on_message, on_fatal, rejection_reason
        self._handshake = handshake
        self._dial = dial
        self._decoder = FrameDecoder(HELLO_BYTES_MAX, bytes)  # what a payload is depends on those before it
        self._frame_bytes_max = frame_bytes_max
        self._transport: Any = None
        self._own_hello = b""
        self._own_epoch = self._peer_epoch = 0
        self._uses_fixed_layout = False  # whether the other side knows the fixed layout of messages
        self._peer_hello: tuple[bytes, PeerHello] | None = None
        self._frame_handler: Callable[[bytes], None] = (
            self._on_dialer_hello if dial is None else self._on_welcome
        )
        self._reason = "closed by the other side"
        self.peer = dial or ""
        self.address = ""  # that was dialled
        self.wants_tls = False  # for this address
        self._remembered_boot: list[str] = []  # of the other side, when our profile was made
        self.is_up = False
        self.was_up = False
        self.was_refused = False
        self.is_authenticated = False  # the other side knows the secret
        self.is_legacy_peer = False  # and must be told all before it goes on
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
        return peer_host(self._transport)

    @property
    def is_unauthenticated(self) -> bool:
        """Whether somebody has dialled who has not proved that he knows the secret."""
        return self._dial is None and not self.is_authenticated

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
            self._frame_handler = self._on_acceptor_hello
            if self._skips_preauth:
                self._send_hello(self._dial)
            else:
                self._own_hello = self._handshake.make_anonymous_hello(
                    certificate=self._certificate, wants_tls=self.wants_tls
                )
                self._write([self._own_hello])

    def _send_hello(self, dial: str) -> None:
        """Tell the acceptor who has dialled."""
        self._own_hello, self._own_epoch = self._handshake.make_hello(
            dial, certificate=self._certificate, wants_tls=self.wants_tls
        )
        self._remembered_boot = self._handshake.boot_history.last_boot_of(dial)
        self._write([self._own_hello])

    def data_received(self, data: bytes) -> None:
        self.received_since_check = True
        try:
            for payload in self._decoder.feed(data):
                self._frame_handler(payload)
        except FrameError as error:
            self.close(str(error) if self.was_refused else f"malformed: {error}")
        except PeerRejected as refusal:
            self._write(["refused", str(refusal)])
            self.was_refused = True
            is_trusted = self.is_authenticated or isinstance(refusal, PeerUnauthenticated)
            self.close(f"refused: {refusal if is_trusted else UNAUTHENTICATED_REASON}")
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
        return channel_binding(self._transport)

    def _write(self, message: Any) -> None:
        if not self.is_closed:
            self._transport.write(encode_frame(message))

    def _parse_peer_hello(self, packed: Any) -> PeerHello:
        if type(packed) is not bytes:
            raise FrameError("not a profile of a replica")
        hello = parse_hello(packed)
        self._peer_hello = (packed, hello)
        return hello

    def _decode_handshake_frame(self, payload: bytes, count: int) -> list[Any]:
        frame = decode_payload(payload)
        if type(frame) is list and len(frame) == 2 and frame[0] == "refused" and type(frame[1]) is str:
            self.was_refused = True
            is_trusted = self.is_authenticated and is_printable(frame[1])
            raise FrameError(
                f"the other side refused: {frame[1][:500] if is_trusted else UNAUTHENTICATED_REASON}"
            )
        if type(frame) is not list or len(frame) != count:
            raise FrameError("malformed handshake")
        return frame

    def _on_dialer_hello(self, payload: bytes) -> None:
        (packed,) = self._decode_handshake_frame(payload, 1)
        hello = self._parse_peer_hello(packed)
        if hello.proves_first and not self.is_authenticated:
            self._own_hello = self._handshake.make_anonymous_hello(certificate=self._certificate)
            self._write([self._own_hello, self._proofs_for(hello, packed)])
            self._frame_handler = self._on_preauth_proof
            return
        if self._handshake.should_evict(hello):
            self._own_hello = self._handshake.make_eviction_hello(hello, certificate=self._certificate)
            self._write([self._own_hello, self._proofs_for(hello, packed)])
            self._frame_handler = self._on_eviction_ack
            if self.is_authenticated:
                logger.warning("older_cluster_sent_away peer=%s host=%s", hello.sender, self.host)
            return
        if self._handshake.has_identity_mismatch(hello):
            self._own_hello = self._handshake.make_probe_hello(
                hello, certificate=self._certificate, is_authenticated=self.is_authenticated
            )
            self._write([self._own_hello, self._proofs_for(hello, packed)])
            self._frame_handler = self._on_probe_proof
            return
        if not self.is_authenticated:
            self._handshake.reject_legacy_peer()
        elif self._handshake.should_invite(hello):
            self._own_hello, _ = self._handshake.make_hello(
                hello.sender, hello, certificate=self._certificate
            )
            self._write([self._own_hello, self._proofs_for(hello, packed)])
            self.close("it begins again, to join")  # nothing of the replica that it was is stored here
            return
        self._handshake.check_hello(hello)
        self.peer = hello.sender
        self._reject_duplicate_process(hello)
        self._own_hello, self._own_epoch = self._handshake.make_hello(
            hello.sender, hello, certificate=self._certificate
        )
        self._remembered_boot = self._handshake.boot_history.last_boot_of(hello.sender)
        self._write([self._own_hello, self._proofs_for(hello, packed)])
        self._frame_handler = self._on_dialer_proof

    def _proofs_for(self, hello: PeerHello, packed: bytes) -> bytes:
        """Return the proof of each secret, or one for a dialer that knows no other form."""
        make = self._handshake.proofs if hello.knows_tls else self._handshake.proof
        return make(b"acceptor", packed, self._own_hello)

    def _verify_dialer_proof(self, payload: bytes) -> PeerHello:
        """Return the profile of the dialer, which has proved that it knows the secret."""
        assert self._peer_hello is not None
        (proof,) = self._decode_handshake_frame(payload, 1)
        packed, hello = self._peer_hello
        self._handshake.check_proof(b"dialer", packed, self._own_hello, proof)
        self.is_authenticated = True
        return hello

    def _on_preauth_proof(self, payload: bytes) -> None:
        """The dialer may say who it is."""
        hello = self._verify_dialer_proof(payload)
        self._handshake.check_certificate(hello, self._certificate, wants_tls=hello.wants_tls)
        self._frame_handler = self._on_dialer_hello

    def _on_probe_proof(self, payload: bytes) -> None:
        """A member proves that it knows this replica by another identity."""
        self._handshake.handle_identity_mismatch(self._verify_dialer_proof(payload))

    def _on_eviction_ack(self, payload: bytes) -> None:
        raise PeerRejected("this replica was removed: its cluster was restored without it")

    def _on_acceptor_hello(self, payload: bytes) -> None:
        packed, proof = self._decode_handshake_frame(payload, 2)
        hello = self._parse_peer_hello(packed)
        secret = self._handshake.check_proof(b"acceptor", self._own_hello, packed, proof)
        self._handshake.check_certificate(hello, self._certificate, wants_tls=self.wants_tls)
        was_authenticated, self.is_authenticated = self.is_authenticated, True
        if hello.proves_first and not was_authenticated:  # it may be told all now
            self._write([self._handshake.proof(b"dialer", self._own_hello, packed, secret)])
            self._send_hello(self._dial or "")
            return
        if not (self._skips_preauth or was_authenticated):
            self.is_legacy_peer = True
            self.close("its release is older than that of the cluster")
            return
        self._handshake.accept_invitation(hello)
        # Whoever has that place now may know that this replica was removed: `heed` ends it after a proof.
        if self._dial and hello.sender != self._dial and not hello.removed:
            raise PeerRejected(f"expected replica {self._dial!r}, found {hello.sender!r}")
        self.peer = hello.sender
        self._handshake.check_hello(hello)
        self._handshake.apply_peer_claims(hello)
        if not self._dial and self._handshake.boot_history.last_boot_of(hello.sender):
            raise PeerRejected(f"found {hello.sender!r}, which is known: it is dialled again under its id")
        if hello.holds:
            self._store_peer_boot_id(hello)
        self._write([self._handshake.proof(b"dialer", self._own_hello, packed, secret)])
        if not hello.holds:  # with the proof, it sees that itself
            raise PeerRejected(f"the folder of {hello.sender!r} is empty, or older than what it acknowledged")
        self._decoder.frame_bytes_max = self._frame_bytes_max
        self._frame_handler = self._on_welcome

    def _on_dialer_proof(self, payload: bytes) -> None:
        hello = self._verify_dialer_proof(payload)
        self._handshake.check_certificate(hello, self._certificate, wants_tls=hello.wants_tls)
        self._handshake.reject_removed_peer(hello)
        self._handshake.apply_peer_claims(hello)
        self._store_peer_boot_id(hello, has_stored=True)
        self._write(["welcome"])
        self._decoder.frame_bytes_max = self._frame_bytes_max
        self._complete_handshake()

    def _on_welcome(self, payload: bytes) -> None:
        if self._decode_handshake_frame(payload, 1) != ["welcome"]:
            raise FrameError("malformed handshake")
        assert self._peer_hello is not None
        self._handshake.boot_history.record_confirmation(self._peer_hello[1].sender)
        self._complete_handshake()

    def _store_peer_boot_id(self, hello: PeerHello, *, has_stored: bool = False) -> None:
        self._reject_duplicate_process(hello)  # which must not be remembered
        self._handshake.store_peer_boot_id(hello, self._remembered_boot, has_stored=has_stored)

    def _reject_duplicate_process(self, hello: PeerHello) -> None:
        if (rejection_reason := self._rejection_reason(hello)) is not None:
            raise PeerRejected(rejection_reason)

    def _complete_handshake(self) -> None:
        assert self._peer_hello is not None
        hello = self._peer_hello[1]
        # Another connection may have changed meanwhile who is known, and who is connected.
        self._handshake.check_hello(hello)
        self._reject_duplicate_process(hello)
        self._handshake.admit_peer(hello)
        self._peer_epoch, self._uses_fixed_layout = (
            hello.epoch,
            hello.knows_tls,
        )  # they came in the same release
        self.is_up = self.was_up = True
        self._frame_handler = self._on_message
        self._on_up(self, hello)

    @property
    def peer_boot_id(self) -> str:
        """The start of the other side; empty before its profile."""
        return "" if self._peer_hello is None else self._peer_hello[1].start

    # Messages

    def _on_message(self, payload: bytes) -> None:
        envelope = m.decode(payload)
        if envelope["epoch"] != self._peer_epoch:
            raise FrameError("a message of another connection")
        if self.is_up:
            self._on_peer_message(self.peer, envelope)

    def send(self, envelope: m.Envelope) -> None:
        """Send one message; drop it if the link is not up."""
        if not self.is_up:
            return
        envelope["epoch"] = self._own_epoch
        self._transport.write(m.encode(envelope, is_fixed=self._uses_fixed_layout))
        if self._transport.get_write_buffer_size() > WRITE_BUFFER_BYTES_MAX:
            self.close("the other side does not read")
