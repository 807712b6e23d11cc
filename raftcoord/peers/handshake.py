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
  6. A guarded replica (`Admission.is_guarded`) tells nothing of itself, its cluster or others before a proof.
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
    Refused,
    Unproved,
    pack_profile,
    parse_profile,
)
from raftcoord.protocol.authentication import is_one_of, proof
from raftcoord.runtime import Rng
from raftcoord.runtime.tls import Certificate
from raftcoord.storage.boot_history import BootHistory
from raftcoord.storage.data_directory import id_of
from raftcoord.storage.eligibility import Condition

__all__ = ["NONCE_BYTES", "Handshake", "PeerHello", "Refused", "parse_profile"]

_PROOF_BYTES: Final = 32
_PROOFS_BYTES_MAX: Final = 2 * _PROOF_BYTES
_NOBODY: Final = "0" * 32  # in place of an identity
_BLANK: Final = PeerHello(
    version=PEER_VERSION,
    sender=id_of("blank", _NOBODY, joins=True),
    name="blank",
    receiver="",
    identity=_NOBODY,
    start=_NOBODY,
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
        lives: BootHistory,
        rng: Rng,
        contacts: AddressBook,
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
        self.lives = lives
        self._rng = rng
        self.contacts = contacts
        self._epoch = 0

    def __repr__(self) -> str:
        return f"<Handshake id={self.id} epoch={self._epoch}>"

    @property
    def is_guarded(self) -> bool:
        """Whether others must prove the secret before they are told anything."""
        return self._admission.is_guarded

    def make_blank(self, *, certificate: bytes = b"", wants_tls: bool = False) -> bytes:
        """Return a packed profile that says nothing about this replica; see `make_profile`."""
        nonce = self._rng.token(NONCE_BYTES)
        return pack_profile(replace(_BLANK, nonce=nonce, certificate=certificate, wants_tls=wants_tls))

    def make_profile(
        self, receiver: str, to: PeerHello | None = None, *, certificate: bytes = b"", wants_tls: bool = False
    ) -> tuple[bytes, int]:
        """Return a packed profile for one connection, and the epoch that it announces.

        Args:
            receiver: the id of the other side; empty if any replica will do.
            to: the profile of the other side, if it has come already.
            certificate: the hash of the one that was shown on this connection.
            wants_tls: see `PeerHello`.
        """
        self._epoch += 1
        profile = PeerHello(
            version=PEER_VERSION,
            sender=self.id,
            name=self._name,
            receiver=receiver,
            identity=self._identity,
            start=self.lives.start,
            epoch=self._epoch,
            names=self._bootstrap.names,
            members=dict(self._bootstrap.recorded),
            is_member=self._membership_log.latest.find(self.id) is not None,
            removed=to is not None and to.identity in self._membership_log.removed,
            remembers=self.lives.remembered_of(receiver),
            holds=to is None or self.lives.holds(to.remembers),
            peer_address=self.contacts.own_address,
            client_address=self._client_address,
            addresses=self.contacts.known(self._membership_log.latest),
            voters=[*self._membership_log.latest.voters],
            nonce=self._rng.token(NONCE_BYTES),
            certificate=certificate,
            wants_tls=wants_tls,
            folder=self.contacts.folder,
            awaits=self._admission.awaits(receiver, to),
            proves_first=True,
        )
        return pack_profile(profile), self._epoch

    def make_question(
        self, to: PeerHello | None = None, *, certificate: bytes = b"", is_proven: bool = True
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
        known = None if to is None else self._admission.identity_known_to(to)
        profile = PeerHello(
            version=PEER_VERSION,
            sender=id_of(self._name, self._identity, joins=True) if to is None else to.receiver,
            name=self._name,
            receiver="" if to is None else to.sender,
            identity=known or self._identity,
            start=self.lives.start,
            epoch=self._epoch,
            names=[],
            members={},
            is_member=to is None,
            removed=False,
            remembers=[],
            holds=False,
            peer_address=self.contacts.own_address,
            client_address=self._client_address,
            addresses={},
            voters=[],
            nonce=self._rng.token(NONCE_BYTES),
            certificate=certificate,
            folder=self.contacts.folder if self._admission.asks_for_place else "",
            proves_first=True,
        )
        if to is not None and self.is_guarded and not is_proven:
            profile = replace(
                profile, identity=known or _NOBODY, start=_NOBODY, epoch=0, peer_address="", client_address=""
            )
        return pack_profile(profile)

    def make_farewell(self, to: PeerHello, *, certificate: bytes = b"") -> bytes:
        """Return a hello that tells a member of an older cluster (`Admission.is_older`) that it was removed.

        It says nothing that the other side has not said itself: so it may leave before a proof. Members of
        all releases believe whoever answers with the proof, and as the replica that they seek.
        """
        known = to.sought or (to.receiver.partition("~")[2] + _NOBODY)[: len(_NOBODY)]
        name = name_of(to.receiver) or self._name
        sender = to.receiver or id_of(name, known, joins=True)
        farewell = replace(
            _BLANK,
            proves_first=False,  # else a dialer that has told all begins again
            sender=sender,
            name=name,
            receiver=to.sender,
            identity=known,
            removed=True,
            nonce=self._rng.token(NONCE_BYTES),
            certificate=certificate,
        )
        return pack_profile(farewell)

    def sends_away(self, profile: PeerHello) -> bool:
        """Whether the sender belongs to an older cluster, and must hear that. Only a secret proves it."""
        return any(self._secrets) and not self._admission.is_copy and self._admission.is_older(profile)

    def is_known_otherwise(self, profile: PeerHello) -> bool:
        """Whether a member of another cluster seeks this replica, and knows it by another identity."""
        return self._admission.identity_known_to(profile) is not None

    def heed_expectation(self, profile: PeerHello) -> None:
        """A member has answered such a question with its proof.

        Raises:
            FatalError: this replica ends so, for good or to take its old place.
            Refused: it waits for that place, or its cluster has got other members meanwhile.
        """
        if not self.is_known_otherwise(profile):
            raise Refused("this replica belongs to another cluster")
        if self._bootstrap.can_rejoin:  # those of whom it was told first may have gone meanwhile
            self.contacts.hear_of_others({profile.sender: profile.peer_address, **profile.addresses})
        self._admission.follow_expectation(profile, self.contacts.own_address)

    def proof(
        self, role: bytes, dialer_profile: bytes, acceptor_profile: bytes, secret: bytes | None = None
    ) -> bytes:
        """Return the HMAC of these two profiles under a secret, or under the one that release 0.1.0 knows."""
        return proof(self._secrets[0] if secret is None else secret, role, (dialer_profile, acceptor_profile))

    def proofs(self, role: bytes, dialer_profile: bytes, acceptor_profile: bytes) -> bytes:
        """Return such a proof for each secret, in one text."""
        return b"".join(
            self.proof(role, dialer_profile, acceptor_profile, secret) for secret in self._secrets
        )

    def check_proof(self, role: bytes, dialer_profile: bytes, acceptor_profile: bytes, given: Any) -> bytes:
        """Return the secret that the other side has proved; raise Refused if it proves none."""
        if type(given) is bytes and len(given) <= _PROOFS_BYTES_MAX:
            proofs = [given[at : at + _PROOF_BYTES] for at in range(0, len(given), _PROOF_BYTES)]
            for secret in self._secrets:
                if is_one_of(proofs, self.proof(role, dialer_profile, acceptor_profile, secret)):
                    return secret
        raise Unproved(
            "the secrets of the replicas differ; give all of them the same one. "
            "While you change it, set the one before as secret_old"
        )

    def refuse_old(self) -> None:
        """Raise Refused if this replica tells nothing to a dialer whose release cannot prove itself first."""
        if self.is_guarded:
            raise Unproved(
                "this cluster needs a newer release: install raftcoord 0.3.0 or newer on this host"
            )

    def check_certificate(self, profile: PeerHello, certificate: bytes, *, wants_tls: bool) -> None:
        """Raise Refused if somebody in between decrypts the connection, or prevents that it is encrypted.

        Args:
            profile: of the other side, which has proved the secret, if perhaps through somebody in between.
            certificate: the hash of the one that was shown on this connection, as this side knows it.
            wants_tls: whether the dialer wanted TLS.
        """
        if profile.certificate != certificate:
            raise Unproved("somebody in between has shown a certificate of their own")
        if certificate:
            return
        if self.certificate.has_authorities:
            raise Unproved("tls_ca is set here, so replicas must speak TLS")
        if wants_tls and profile.knows_tls:
            raise Unproved("both replicas know TLS, but somebody in between prevents it")

    def check_profile(self, profile: PeerHello) -> None:
        """Raise Refused if the sender of `profile` cannot be a peer.

        One that was removed may seek only replicas that have gone, too: whoever it finds instead tells it so.
        """
        if profile.receiver not in ("", self.id) and profile.identity not in self._membership_log.removed:
            raise Refused(f"this is replica {self.id!r}, not {profile.receiver!r}: check the peer addresses")
        if profile.sender == self.id:
            raise Refused(f"replica {profile.sender!r} has connected to itself: check the peer addresses")
        objection = self._admission.rejection_reason(profile)
        if objection is not None:
            raise Refused(objection)

    def invites(self, profile: PeerHello) -> bool:
        """Whether the sender wants to form a cluster with members of this one, and may join it instead.

        Raises:
            Refused: an operator must add it first.
        """
        if not self._admission.is_newcomer(profile):
            return False
        if not self._admission.awaits(profile.sender, profile):
            raise Refused(self._admission.order_for(profile))
        return True

    def follow_invitation(self, profile: PeerHello) -> None:
        """Raise the error with which this replica begins again if the sender, a member, awaits it."""
        if profile.awaits and self._bootstrap.can_rejoin and not self._bootstrap.joins:
            self._admission.follow_expectation(profile, self.contacts.own_address)

    def refuse_removed(self, profile: PeerHello) -> None:
        """Raise Refused if the sender was removed; our profile has told it so."""
        if profile.identity in self._membership_log.removed:
            raise Refused(f"replica {profile.sender!r} was removed from the cluster")

    def heed(self, profile: PeerHello) -> None:
        """The sender has proved itself: believe what it says of this replica.

        Raises:
            FatalError: this replica was removed, or its folder is an older copy.
        """
        if profile.removed:
            self._admission.apply_policy(Condition.REMOVED)
        if not self.lives.holds(profile.remembers):
            self._admission.apply_policy(Condition.OLDER, self.contacts.own_address)
        if not (profile.holds or profile.members):  # such a question, from the place of a member
            self.contacts.find_lost(profile)

    def meet(self, profile: PeerHello, asked: list[str], *, has_stored: bool = False) -> None:
        """Store the start of the sender, which holds what it was asked for.

        Args:
            has_stored: the sender has stored the start of this replica.

        Raises:
            Refused: a later start was met since then, over another connection.
        """
        if self.lives.remembered_of(profile.sender) not in (asked, [profile.identity, profile.start]):
            raise Refused(f"another process of replica {profile.sender!r} has connected meanwhile")
        self.lives.meet(profile.sender, profile.identity, profile.start, has_stored=has_stored)

    def accept(self, profile: PeerHello) -> None:
        """The sender has proved that it knows the secret: store its identity."""
        self._bootstrap.learn(profile.sender, profile.identity, profile.members)
        self.contacts.hear(profile)
