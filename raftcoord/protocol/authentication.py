"""How a client and a replica prove to each other that they know one secret, which never crosses the wire.

    client   -> [magic, version, "prove", {"token": its name, "nonce": …, "cluster": …}]
    replica  -> [magic, version, OK, {"nonce": …, "proofs": […], "certificate": …, "leads": …}]
    client   -> the hello of its kind, with "proof" among the options

A proof is an HMAC over both nonces, the name, the role, and the hash of the certificate that the client saw.

Invariants:
  1. The replica proves itself first, and a client goes on only after that, whatever the other side claims.
  2. A proof is good for one connection, one role and one kind of door: replicas have other labels among them.
  3. While a token is rotated there are two keys. The replica proves that it knows each of them.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION
from raftcoord.protocol.tokens import SECRET_PRINCIPAL

PROVE: Final = "prove"
NONCE_BYTES: Final = 32
KEYS_MAX: Final = 8  # of one token at a time
_REPLICA_LABEL: Final = b"raftcoord client port: replica"
_CLIENT_LABEL: Final = b"raftcoord client port: client"
# What a client heeds of somebody who has proved nothing: not that its session is lost, or who leads.
_PRE_AUTH_CODES: Final = frozenset(
    {Code.UNAUTHENTICATED, Code.BUSY, Code.SHUTTING_DOWN, Code.UNSUPPORTED_VERSION, Code.OTHER_CLUSTER}
)


class ReplicaNotAuthenticated(Exception):
    """The other side does not prove that it knows the token.

    `code` is the status with which to fail; None if that was no answer of a replica.
    """

    def __init__(self, code: int | None, text: str) -> None:
        super().__init__(text)
        self.code = code


def compute_proof(key: bytes, label: bytes, parts: Iterable[bytes]) -> bytes:
    """Return the HMAC of a label and these parts under a key."""
    text = b"".join(len(part).to_bytes(4, "big") + part for part in (label, *parts))
    return hmac.digest(key, text, "sha256")


def contains_proof(proofs: Iterable[Any], expected: bytes) -> bool:
    """Whether one of these proofs is the expected one; takes as long whatever differs."""
    return any(type(candidate) is bytes and hmac.compare_digest(candidate, expected) for candidate in proofs)


@dataclass(frozen=True, slots=True)
class Credential:
    """What a client can prove: a name, and the key that belongs to it."""

    name: str
    key: bytes = field(repr=False)

    def __reduce__(self) -> Any:
        raise TypeError("a credential is not pickled")


@dataclass(frozen=True, slots=True)
class ClientAuthExchange:
    """The client's part.

    Args:
        nonce: random, for this connection only.
        certificate: the hash of the certificate that the client saw.
        cluster: the identity of the client's cluster, if it knows that. Another cluster then says that it is
            another one, and not that it does not know the token.
    """

    credential: Credential
    nonce: bytes
    certificate: bytes
    cluster: str = ""

    @property
    def challenge(self) -> list[Any]:
        """What to send first."""
        options = {"token": self.credential.name, "nonce": self.nonce}
        if self.cluster:
            options["cluster"] = self.cluster
        return [MAGIC, PROTOCOL_VERSION, PROVE, options]

    def respond(self, message: Any) -> bytes:
        """Check what the replica says, and return the client's own proof.

        Raises:
            NotProven: the client must not go on.
        """
        name = self.credential.name
        subject = "the `secret`" if name == SECRET_PRINCIPAL else f"the token {name!r}"
        body = message[3] if type(message) is list and len(message) == 4 and message[0] == MAGIC else None
        if body is not None and message[2] != Code.OK:
            code = message[2] if type(message[2]) is int and message[2] in _PRE_AUTH_CODES else None
            raise ReplicaNotAuthenticated(code, f"{body!s:.300}")
        proofs, nonce = (body.get("proofs"), body.get("nonce")) if type(body) is dict else (None, None)
        if type(proofs) is not list or len(proofs) > KEYS_MAX or type(nonce) is not bytes:
            raise ReplicaNotAuthenticated(None, "its answer is no proof that it knows the token")
        parts = (name.encode(), self.nonce, nonce, self.certificate)
        if contains_proof(proofs, compute_proof(self.credential.key, _REPLICA_LABEL, parts)):
            return compute_proof(self.credential.key, _CLIENT_LABEL, parts)
        assert type(body) is dict
        if body.get("certificate") != self.certificate:
            raise ReplicaNotAuthenticated(None, "somebody in between has shown a certificate of their own")
        if body.get("leads"):
            raise ReplicaNotAuthenticated(
                Code.UNAUTHENTICATED, f"{subject} is another one there: it was changed, so copy it again"
            )
        raise ReplicaNotAuthenticated(
            Code.BUSY, f"this replica knows another version of {subject}, and may lag behind"
        )


@dataclass(frozen=True, slots=True)
class ReplicaAuthExchange:
    """The replica's part.

    Args:
        name: that the client says it can prove.
        keys: those that belong to it.
        certificate: the hash of the certificate that was shown on this connection.
    """

    name: str
    keys: tuple[bytes, ...] = field(repr=False)
    client_nonce: bytes
    nonce: bytes
    certificate: bytes

    @property
    def _parts(self) -> tuple[bytes, ...]:
        return self.name.encode(), self.client_nonce, self.nonce, self.certificate

    def respond(self, *, leads: bool) -> dict[str, Any]:
        """Return what to say to the question. `leads` is whether this replica knows the newest tokens."""
        return {
            "nonce": self.nonce,
            "proofs": [compute_proof(key, _REPLICA_LABEL, self._parts) for key in self.keys],
            "certificate": self.certificate,
            "leads": leads,
        }

    def verify_proof(self, client_proof: Any) -> bool:
        """Whether this is the client's proof."""
        return any(
            contains_proof([client_proof], compute_proof(key, _CLIENT_LABEL, self._parts))
            for key in self.keys
        )
