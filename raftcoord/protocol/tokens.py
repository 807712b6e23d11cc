"""Access tokens, with which a client and the replicas authenticate each other.

A token has a public name and a secret. The log stores the secret sealed: encrypted and authenticated with a
key derived from the cluster secret (the `secret` setting), which is never in a log or a backup.

Invariants:
  1. Only `Token.text` exposes the secret; no repr, pickle, log message or error does. Until the checksum is
     verified it is unknown where the name ends, so no part of an unverified token is shown.
  2. A seal does not open with a different cluster secret or under a different token name.
"""

import base64
import binascii
import functools
import hashlib
import hmac
import re
from collections.abc import Iterable
from typing import Any, Final, NoReturn

import msgspec

from raftcoord.protocol.sanitize import redact_tokens

PREFIX: Final = "raftcoord_"
KEYS_MAX: Final = 8  # keys of one token that are valid at the same time, during rotations
NAME_LENGTH_MAX: Final = 64
SECRET_BYTES: Final = 32
SEAL_BYTES: Final = 2 * SECRET_BYTES

# A connection's principal is a token name or one of these two.
ANONYMOUS: Final = ""
SECRET_PRINCIPAL: Final = "(secret)"  # authenticated with the cluster secret; not a valid token name

_NAME: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{NAME_LENGTH_MAX - 1}}}")
_CHECKSUM_BYTES: Final = 3  # makes the base32 text come out without padding
_UNSEAL_CACHE_SIZE: Final = 1024
_PBKDF2_ITERATIONS: Final = 10_000  # slows down guessing a weak cluster secret from a backup


def check_token_name(name: str) -> str:
    """Validate and return a token name. Raises ValueError if it is invalid."""
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"invalid token name {redact_tokens(repr(name)):.80}: use 1 to {NAME_LENGTH_MAX} "
            "letters, digits, '.', '_' or '-', starting with a letter or digit"
        )
    return name


def is_principal(name: str) -> bool:
    """Whether a client may authenticate as `name`: a valid token name, or `SECRET_PRINCIPAL`."""
    return name == SECRET_PRINCIPAL or _NAME.fullmatch(name) is not None


class SecretRecord(msgspec.Struct, frozen=True):
    """A record that may hold a secret. Its repr omits every field except `name`."""

    def __rich_repr__(self) -> list[tuple[str, Any]]:  # msgspec's would show every field in Rich's tracebacks
        return [(field, getattr(self, field)) for field in self.__struct_fields__ if field == "name"]

    def __repr__(self) -> str:
        fields = "".join(f"{field}={value!r}" for field, value in self.__rich_repr__())
        return f"{type(self).__name__}({fields})"


class Token(SecretRecord, frozen=True):
    """An access token. Use `parse` to create one from its text form."""

    name: str
    secret: bytes

    def __post_init__(self) -> None:
        check_token_name(self.name)
        if len(self.secret) != SECRET_BYTES:
            raise ValueError(f"a token's secret must be {SECRET_BYTES} bytes long, not {len(self.secret)}")

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "cannot pickle a token: pass it to each process separately, for example in RAFTCOORD_TOKEN"
        )

    @property
    def text(self) -> str:
        """The text form: "raftcoord_NAME_" and 56 base32 characters that encode the secret and a checksum."""
        tail = base64.b32encode(self.secret + _checksum(self.name, self.secret))
        return f"{PREFIX}{self.name}_{tail.decode().lower()}"

    @classmethod
    def parse(cls, text: str) -> Token:
        """Parse the text form of a token, ignoring surrounding whitespace.

        Raises:
            ValueError: the text is not a token, or its checksum is wrong. The message never quotes the text.
        """
        name, _, tail = text.strip().removeprefix(PREFIX).rpartition("_")
        if not text.strip().startswith(PREFIX) or not _NAME.fullmatch(name):
            raise ValueError(f"invalid token: it must start with {PREFIX!r} followed by the token's name")
        try:
            data = base64.b32decode(tail.upper())
        except binascii.Error, ValueError:
            data = b""
        secret, checksum = data[:SECRET_BYTES], data[SECRET_BYTES:]
        if len(data) != SECRET_BYTES + _CHECKSUM_BYTES or checksum != _checksum(name, secret):
            raise ValueError("invalid token: it is mistyped or truncated, so copy it again")
        return cls(name, secret)


def _checksum(name: str, secret: bytes) -> bytes:
    return hashlib.sha256(name.encode() + b"\n" + secret).digest()[:_CHECKSUM_BYTES]


class Sealer:
    """Seals (encrypts) token secrets for the log, and unseals them.

    Sealing is deterministic: the nonce is an HMAC of the plaintext, as in SIV mode (RFC 5297).

    Args:
        secrets: the cluster secret and, during a rotation, the previous one, which some replicas still use.
    """

    def __init__(self, secrets: Iterable[bytes]) -> None:
        self._secrets = tuple(dict.fromkeys(secrets))

    def __repr__(self) -> str:
        return f"<Sealer secrets={len(self._secrets)}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("cannot pickle a secret")

    @property
    def can_seal(self) -> bool:
        """Whether a cluster secret is configured. Tokens cannot exist without one."""
        return bool(self._secrets)

    def seal(self, name: str, secret: bytes) -> list[bytes]:
        """Seal a token's secret once with each cluster secret."""
        return [_seal(*_derive_keys(cluster_secret), name, secret) for cluster_secret in self._secrets]

    def unseal(self, name: str, seals: Iterable[bytes]) -> bytes | None:
        """Return a token's secret, or None if no known cluster secret opens any of the seals."""
        for seal in seals:
            for cluster_secret in self._secrets:
                secret = _unseal(*_derive_keys(cluster_secret), name, seal)
                if secret is not None:
                    return secret
        return None


@functools.cache
def _derive_keys(secret: bytes) -> tuple[bytes, bytes]:
    """Derive the nonce key and the encryption key from a cluster secret."""
    data = hashlib.pbkdf2_hmac("sha256", secret, b"raftcoord tokens", _PBKDF2_ITERATIONS, 64)
    return data[:32], data[32:]


def _nonce(key: bytes, name: str, secret: bytes) -> bytes:
    return hmac.digest(key, name.encode() + b"\n" + secret, "sha256")


def _seal(nonce_key: bytes, pad_key: bytes, name: str, secret: bytes) -> bytes:
    nonce = _nonce(nonce_key, name, secret)
    return nonce + _xor(secret, hmac.digest(pad_key, nonce, "sha256"))


@functools.lru_cache(
    _UNSEAL_CACHE_SIZE
)  # runs for every connection; caching exposes nothing, since the keys are in memory too
def _unseal(nonce_key: bytes, pad_key: bytes, name: str, seal: bytes) -> bytes | None:
    if len(seal) != SEAL_BYTES:
        return None
    nonce, ciphertext = seal[:SECRET_BYTES], seal[SECRET_BYTES:]
    secret = _xor(ciphertext, hmac.digest(pad_key, nonce, "sha256"))
    return secret if hmac.compare_digest(nonce, _nonce(nonce_key, name, secret)) else None


def _xor(left: bytes, right: bytes) -> bytes:
    return (int.from_bytes(left, "big") ^ int.from_bytes(right, "big")).to_bytes(len(left), "big")
