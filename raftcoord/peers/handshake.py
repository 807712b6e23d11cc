"""The handshake of two replicas: a mutual challenge and response, before any consensus message.

    dialer    -> [blank]                 a profile that says nothing, and has a nonce
    acceptor  -> [blank, proof]          the same of its side, and HMAC(secret, both profiles)
    dialer    -> [proof], [profile]      its id, the id of the acceptor, another nonce
    acceptor  -> [profile, proof]        the same of its side
    dialer    -> [proof]
    acceptor  -> ["welcome"]             or, at any point instead: ["refused", reason], then the end

Releases before 0.3.0 do not know blank profiles, and begin with the third line. So does every replica until
its cluster has version `GUARDED_SINCE`. If the dialer's profile says that it can prove itself first, it gets
a blank one all the same, and begins again.

Later, too, somebody may begin a second cluster by mistake, with an older release. That one answers a blank
profile with its own and a proof. So it is dialled again, and told all: then it notices the mistake.

Invariants:
  1. Only a replica with the secret and the expected identity becomes a peer.
  2. Proofs cover both profiles and the role, so none can be replayed or reflected.
  3. A replica believes what others say of its own folder (`members/admission.py`, `storage/boot_history.py`) only after a proof.
  4. Both name the certificate that was shown. If there was none, and both know TLS, the dialer has wanted
     plain text (`dialling.py`).
  5. Before the dialer's proof leaves, it has stored the acceptor's start; before the welcome leaves, the
     acceptor has stored the dialer's.
  6. A guarded replica (`Admission.requires_preauth`) tells nothing of itself, its cluster or others before a proof.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec.structs import replace

from raftcoord.members.address_book import AddressBook
from raftcoord.members.admission import Admission
from raftcoord.members.bootstrap import Bootstrap
from raftcoord.members.membership import name_of
from raftcoord.members.membership_log import MembershipLog
from raftcoord.members.peer_hello import (
    NONCE_BYTES,
    PEER_VERSION,
    PeerHello,
    PeerRejected,
    PeerUnauthenticated,
    encode_hello,
    parse_hello,
)
from raftcoord.protocol.authentication import compute_proof, contains_proof
from raftcoord.runtime import Rng
from raftcoord.runtime.tls import Certificate
from raftcoord.storage.boot_history import BootHistory
from raftcoord.storage.data_directory import id_of
from raftcoord.storage.eligibility import Condition

__all__ = ["NONCE_BYTES", "Handshake", "PeerHello", "PeerRejected", "parse_hello"]

_PROOF_BYTES: Final = 32
_PROOFS_BYTES_MAX: Final = 2 * _PROOF_BYTES
_NULL_IDENTITY: Final = "0" * 32  # in place of an identity
_ANONYMOUS_HELLO: Final = PeerHello(
    version=PEER_VERSION,
    sender=id_of("blank", _NULL_IDENTITY, joins=True),
    name="blank",
    receiver="",
    identity=_NULL_IDENTITY,
    start=_NULL_IDENTITY,
    epoch=0,
    names=[],
    members={},
    is_member=True,  # else older releases do not answer with their proof
    removed=False,
    remembers=[],
    holds=False,
    peer_address="",
    client_address="",
    addresses={},
    voters=[],
    nonce=b"",
    proves_first=True,
)


class Handshake:
    """Makes and checks the messages of the handshake, for all connections of this replica.

    Args:
        contacts: what is known of the addresses of replicas.
        secret_old: another one that others may prove, while the secret is changed; empty for replicas that
            have none yet.
        certificate: what this replica shows to others, and asks of them.

    Attributes:
        id: of this replica.
        lives: what this replica remembers of the starts of others, and they of its own.
    """

    def __init__(
        self,
        *,
        name: str,
        identity: str,
        client_address: str,
        secret: str,
        bootstrap: Bootstrap,
        admission: Admission,
        membership_log: MembershipLog,
        boot_history: BootHistory,
        rng: Rng,
        address_book: AddressBook,
        certificate: Certificate,
        secret_old: str | None = None,
    ) -> None:
        self.id = id_of(name, identity, joins=bootstrap.joins)
        self._name = name
        self._identity = identity
        self._client_address = client_address
        # The old one first: replicas of release 0.1.0 get one proof, and do not know the new secret yet.
        secrets = (secret,) if secret_old is None else (secret_old, secret)
        self._secrets = [each.encode() for each in secrets]
        self.certificate = certificate
        self._bootstrap = bootstrap
        self._admission = admission
        self._membership_log = membership_log
        self.boot_history = boot_history
        self._rng = rng
        self.address_book = address_book
        self._epoch = 0

    def __repr__(self) -> str:
        return f"<Handshake id={self.id} epoch={self._epoch}>"

    @property
    def requires_preauth(self) -> bool:
        """Whether others must prove the secret before they are told anything."""
        return self._admission.requires_preauth

    def make_anonymous_hello(self, *, certificate: bytes = b"", wants_tls: bool = False) -> bytes:
        """Return a packed profile that says nothing about this replica; see `make_profile`."""
        nonce = self._rng.token(NONCE_BYTES)
        return encode_hello(
            replace(_ANONYMOUS_HELLO, nonce=nonce, certificate=certificate, wants_tls=wants_tls)
        )

    def make_hello(
        self,
        receiver: str,
        peer_hello: PeerHello | None = None,
        *,
        certificate: bytes = b"",
        wants_tls: bool = False,
    ) -> tuple[bytes, int]:
        """Return a packed profile for one connection, and the epoch that it announces.

        Args:
            receiver: the id of the other side; empty if any replica will do.
            to: the profile of the other side, if it has come already.
            certificate: the hash of the one that was shown on this connection.
            wants_tls: see `PeerHello`.
        """
        self._epoch += 1
        hello = PeerHello(
            version=PEER_VERSION,
            sender=self.id,
            name=self._name,
            receiver=receiver,
            identity=self._identity,
            start=self.boot_history.boot_id,
            epoch=self._epoch,
            names=self._bootstrap.names,
            members=dict(self._bootstrap.stored_identities),
            is_member=self._membership_log.latest.find(self.id) is not None,
            removed=peer_hello is not None and peer_hello.identity in self._membership_log.removed,
            remembers=self.boot_history.last_boot_of(receiver),
            holds=peer_hello is None or self.boot_history.contains_boot(peer_hello.remembers),
            peer_address=self.address_book.own_address,
            client_address=self._client_address,
            addresses=self.address_book.member_addresses(self._membership_log.latest),
            voters=[*self._membership_log.latest.voters],
            nonce=self._rng.token(NONCE_BYTES),
            certificate=certificate,
            wants_tls=wants_tls,
            folder=self.address_book.data_dir,
            awaits=self._admission.expects_joiner(receiver, peer_hello),
            proves_first=True,
        )
        return encode_hello(hello), self._epoch

    def make_probe_hello(
        self, peer_hello: PeerHello | None = None, *, certificate: bytes = b"", is_authenticated: bool = True
    ) -> bytes:
        """Return a profile that others answer with their proof, and of which no connection comes.

        It looks like that of a member, so that members of all releases answer. It says that its folder lacks
        what the other side remembers. So a dialer proves itself, and refuses; an acceptor waits for a proof
        that never comes. Neither stores anything.

        Args:
            to: the profile of a dialer that knows this replica by another identity; None to ask an acceptor.
            is_proven: whether the other side has proved the secret. Else a guarded replica only repeats what
                it was told.
        """
        self._epoch += 1
        known = None if peer_hello is None else self._admission.identity_known_to(peer_hello)
        hello = PeerHello(
            version=PEER_VERSION,
            sender=id_of(self._name, self._identity, joins=True)
            if peer_hello is None
            else peer_hello.receiver,
            name=self._name,
            receiver="" if peer_hello is None else peer_hello.sender,
            identity=known or self._identity,
            start=self.boot_history.boot_id,
            epoch=self._epoch,
            names=[],
            members={},
            is_member=peer_hello is None,
            removed=False,
            remembers=[],
            holds=False,
            peer_address=self.address_book.own_address,
            client_address=self._client_address,
            addresses={},
            voters=[],
            nonce=self._rng.token(NONCE_BYTES),
            certificate=certificate,
            folder=self.address_book.data_dir if self._admission.requests_rejoin else "",
            proves_first=True,
        )
        if peer_hello is not None and self.requires_preauth and not is_authenticated:
            hello = replace(
                hello,
                identity=known or _NULL_IDENTITY,
                start=_NULL_IDENTITY,
                epoch=0,
                peer_address="",
                client_address="",
            )
        return encode_hello(hello)

    def make_eviction_hello(self, peer_hello: PeerHello, *, certificate: bytes = b"") -> bytes:
        """Return a hello that tells a member of an older cluster (`Admission.is_predecessor_member`) that it was removed.

        It says nothing that the other side has not said itself: so it may leave before a proof. Members of
        all releases believe whoever answers with the proof, and as the replica that they seek.
        """
        known = (
            peer_hello.receiver_identity
            or (peer_hello.receiver.partition("~")[2] + _NULL_IDENTITY)[: len(_NULL_IDENTITY)]
        )
        name = name_of(peer_hello.receiver) or self._name
        sender = peer_hello.receiver or id_of(name, known, joins=True)
        eviction = replace(
            _ANONYMOUS_HELLO,
            proves_first=False,  # else a dialer that has told all begins again
            sender=sender,
            name=name,
            receiver=peer_hello.sender,
            identity=known,
            removed=True,
            nonce=self._rng.token(NONCE_BYTES),
            certificate=certificate,
        )
        return encode_hello(eviction)

    def should_evict(self, hello: PeerHello) -> bool:
        """Whether the sender belongs to an older cluster, and must hear that. Only a secret proves it."""
        return (
            any(self._secrets)
            and not self._admission.is_copy
            and self._admission.is_predecessor_member(hello)
        )

    def has_identity_mismatch(self, hello: PeerHello) -> bool:
        """Whether a member of another cluster seeks this replica, and knows it by another identity."""
        return self._admission.identity_known_to(hello) is not None

    def handle_identity_mismatch(self, hello: PeerHello) -> None:
        """A member has answered such a question with its proof.

        Raises:
            FatalError: this replica ends so, for good or to take its old place.
            Refused: it waits for that place, or its cluster has got other members meanwhile.
        """
        if not self.has_identity_mismatch(hello):
            raise PeerRejected("this replica belongs to another cluster")
        if self._bootstrap.can_rejoin:  # those of whom it was told first may have gone meanwhile
            self.address_book.add_hints({hello.sender: hello.peer_address, **hello.addresses})
        self._admission.handle_rejoin_offer(hello, self.address_book.own_address)

    def proof(
        self, role: bytes, dialer_hello: bytes, acceptor_hello: bytes, secret: bytes | None = None
    ) -> bytes:
        """Return the HMAC of these two profiles under a secret, or under the one that release 0.1.0 knows."""
        return compute_proof(
            self._secrets[0] if secret is None else secret, role, (dialer_hello, acceptor_hello)
        )

    def proofs(self, role: bytes, dialer_hello: bytes, acceptor_hello: bytes) -> bytes:
        """Return such a proof for each secret, in one text."""
        return b"".join(self.proof(role, dialer_hello, acceptor_hello, secret) for secret in self._secrets)

    def check_proof(self, role: bytes, dialer_hello: bytes, acceptor_hello: bytes, given: Any) -> bytes:
        """Return the secret that the other side has proved; raise Refused if it proves none."""
        if type(given) is bytes and len(given) <= _PROOFS_BYTES_MAX:
            proofs = [given[at : at + _PROOF_BYTES] for at in range(0, len(given), _PROOF_BYTES)]
            for secret in self._secrets:
                if contains_proof(proofs, self.proof(role, dialer_hello, acceptor_hello, secret)):
                    return secret
        raise PeerUnauthenticated(
            "the secrets of the replicas differ; give all of them the same one. "
            "While you change it, set the one before as secret_old"
        )

    def reject_legacy_peer(self) -> None:
        """Raise Refused if this replica tells nothing to a dialer whose release cannot prove itself first."""
        if self.requires_preauth:
            raise PeerUnauthenticated(
                "this cluster needs a newer release: install raftcoord 0.3.0 or newer on this host"
            )

    def check_certificate(self, hello: PeerHello, certificate: bytes, *, wants_tls: bool) -> None:
        """Raise Refused if somebody in between decrypts the connection, or prevents that it is encrypted.

        Args:
            profile: of the other side, which has proved the secret, if perhaps through somebody in between.
            certificate: the hash of the one that was shown on this connection, as this side knows it.
            wants_tls: whether the dialer wanted TLS.
        """
        if hello.certificate != certificate:
            raise PeerUnauthenticated("somebody in between has shown a certificate of their own")
        if certificate:
            return
        if self.certificate.has_ca:
            raise PeerUnauthenticated("tls_ca is set here, so replicas must speak TLS")
        if wants_tls and hello.knows_tls:
            raise PeerUnauthenticated("both replicas know TLS, but somebody in between prevents it")

    def check_hello(self, hello: PeerHello) -> None:
        """Raise Refused if the sender of `profile` cannot be a peer.

        One that was removed may seek only replicas that have gone, too: whoever it finds instead tells it so.
        """
        if hello.receiver not in ("", self.id) and hello.identity not in self._membership_log.removed:
            raise PeerRejected(
                f"this is replica {self.id!r}, not {hello.receiver!r}: check the peer addresses"
            )
        if hello.sender == self.id:
            raise PeerRejected(f"replica {hello.sender!r} has connected to itself: check the peer addresses")
        rejection_reason = self._admission.rejection_reason(hello)
        if rejection_reason is not None:
            raise PeerRejected(rejection_reason)

    def should_invite(self, hello: PeerHello) -> bool:
        """Whether the sender wants to form a cluster with members of this one, and may join it instead.

        Raises:
            Refused: an operator must add it first.
        """
        if not self._admission.is_newcomer(hello):
            return False
        if not self._admission.expects_joiner(hello.sender, hello):
            raise PeerRejected(self._admission.join_instructions(hello))
        return True

    def accept_invitation(self, hello: PeerHello) -> None:
        """Raise the error with which this replica begins again if the sender, a member, awaits it."""
        if hello.awaits and self._bootstrap.can_rejoin and not self._bootstrap.joins:
            self._admission.handle_rejoin_offer(hello, self.address_book.own_address)

    def reject_removed_peer(self, hello: PeerHello) -> None:
        """Raise Refused if the sender was removed; our profile has told it so."""
        if hello.identity in self._membership_log.removed:
            raise PeerRejected(f"replica {hello.sender!r} was removed from the cluster")

    def apply_peer_claims(self, hello: PeerHello) -> None:
        """The sender has proved itself: believe what it says of this replica.

        Raises:
            FatalError: this replica was removed, or its folder is an older copy.
        """
        if hello.removed:
            self._admission.apply_policy(Condition.REMOVED)
        if not self.boot_history.contains_boot(hello.remembers):
            self._admission.apply_policy(Condition.ROLLED_BACK, self.address_book.own_address)
        if not (hello.holds or hello.members):  # such a question, from the place of a member
            self.address_book.record_wiped_peer(hello)

    def store_peer_boot_id(
        self, hello: PeerHello, expected_boot: list[str], *, has_stored: bool = False
    ) -> None:
        """Store the start of the sender, which holds what it was asked for.

        Args:
            has_stored: the sender has stored the start of this replica.

        Raises:
            Refused: a later start was met since then, over another connection.
        """
        if self.boot_history.last_boot_of(hello.sender) not in (expected_boot, [hello.identity, hello.start]):
            raise PeerRejected(f"another process of replica {hello.sender!r} has connected meanwhile")
        self.boot_history.record_peer_boot(hello.sender, hello.identity, hello.start, has_stored=has_stored)

    def admit_peer(self, hello: PeerHello) -> None:
        """The sender has proved that it knows the secret: store its identity."""
        self._bootstrap.learn_identity(hello.sender, hello.identity, hello.members)
        self.address_book.record_hello(hello)
