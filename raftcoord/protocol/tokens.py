"""Tokens: with one, a program proves to the replicas who it is, and they prove themselves to it.

A token has a name and a secret. The name may be told to anybody. The log has the secret sealed: with a key
that is made from the `secret` of the replicas, which is in no log and no backup.

Invariants:
  1. No repr, pickle, log message or text of an error has the secret. Only `Token.text` has it. Where the name
     of a token ends is known only if its checksum fits: before that, no part of it is shown.
  2. A seal that was made with another `secret`, or for another name, does not open.
"""

from __future__ import annotations

import base64
import binascii
import functools
import hashlib
import hmac
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NoReturn

from raftcoord.protocol.sanitize import redact_tokens

PREFIX: Final = "raftcoord_"
NAME_LENGTH_MAX: Final = 64
SECRET_BYTES: Final = 32
SEAL_BYTES: Final = 2 * SECRET_BYTES

# Who has proved something on a connection (`connection.bearer`) is the name of a token, or one of these.
ANONYMOUS: Final = ""
SECRET_PRINCIPAL: Final = "(secret)"  # proved the `secret` of the replicas; no token can have this name

_NAME: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{NAME_LENGTH_MAX - 1}}}")
_CHECKSUM_BYTES: Final = 3  # with it, the text ends without padding
_UNSEAL_CACHE_SIZE: Final = 1024
_PBKDF2_ITERATIONS: Final = 10_000  # so that a `secret` that people chose is harder to guess from a backup


def check_token_name(name: str) -> str:
    """Return a name that a token can have. Raises ValueError for others."""
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{redact_tokens(repr(name)):.80} cannot be the name of a token: use 1 to {NAME_LENGTH_MAX} "
            "letters, digits, '.', '_' and '-'"
        )
    return name


def is_principal(name: str) -> bool:
    """Whether somebody can prove what has this name: a token, or the `secret` of the replicas."""
    return name == SECRET_PRINCIPAL or _NAME.fullmatch(name) is not None


@dataclass(frozen=True, slots=True)
class Token:
    """A token. Make one of the text that a user copied with `parse`."""

    name: str
    secret: bytes = field(repr=False)

    def __post_init__(self) -> None:
        check_token_name(self.name)
        if len(self.secret) != SECRET_BYTES:
            raise ValueError(f"the secret of a token has {SECRET_BYTES} bytes, not {len(self.secret)}")

    def __reduce__(self) -> NoReturn:
        raise TypeError("a token is not pickled: give each program its own, for example in RAFTCOORD_TOKEN")

    @property
    def text(self) -> str:
        """What users copy: "raftcoord_NAME_" with 56 letters and digits, whose last ones are a checksum."""
        tail = base64.b32encode(self.secret + _checksum(self.name, self.secret))
        return f"{PREFIX}{self.name}_{tail.decode().lower()}"

    @classmethod
    def parse(cls, text: str) -> Token:
        """Return the token that has this text; spaces and line ends around it do not count.

        Raises:
            ValueError: it is no token, or was not copied correctly. The message does not repeat the text.
        """
        name, _, tail = text.strip().removeprefix(PREFIX).rpartition("_")
        if not text.strip().startswith(PREFIX) or not _NAME.fullmatch(name):
            raise ValueError(f"this is not a token: a token begins with {PREFIX!r} and its name")
        try:
            data = base64.b32decode(tail.upper())
        except (binascii.Error, ValueError):
            data = b""
        secret, checksum = data[:SECRET_BYTES], data[SECRET_BYTES:]
        if len(data) != SECRET_BYTES + _CHECKSUM_BYTES or checksum != _checksum(name, secret):
            raise ValueError("the token has a typing error, or a part of it is missing: copy it again")
        return cls(name, secret)


def _checksum(name: str, secret: bytes) -> bytes:
    return hashlib.sha256(name.encode() + b"\n" + secret).digest()[:_CHECKSUM_BYTES]


class Sealer:
    """Seals the secrets of tokens for the log, and opens them.

    Equal tokens have equal seals: the nonce of each is a hash of what it seals (as in RFC 5297).

    Args:
        secrets: that of the replicas, and the one before it while some replicas know only that.
    """

    def __init__(self, secrets: Iterable[bytes]) -> None:
        self._secrets = tuple(dict.fromkeys(secrets))

    def __repr__(self) -> str:
        return f"<Sealer secrets={len(self._secrets)}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a secret is not pickled")

    @property
    def can_seal(self) -> bool:
        """Whether the replicas have a `secret`: without one there are no tokens."""
        return bool(self._secrets)

    def seal(self, name: str, secret: bytes) -> list[bytes]:
        """Return the sealed secret of a token: once for each `secret` of the replicas."""
        return [_seal(*_derive_keys(cluster_secret), name, secret) for cluster_secret in self._secrets]

    def unseal(self, name: str, seals: Iterable[bytes]) -> bytes | None:
        """Return the secret of a token; None if all seals were made with other secrets."""
        for seal in seals:
            for cluster_secret in self._secrets:
                secret = _unseal(*_derive_keys(cluster_secret), name, seal)
                if secret is not None:
                    return secret
        return None


@functools.cache
def _derive_keys(secret: bytes) -> tuple[bytes, bytes]:
    """Return the keys for the nonces and for the pads."""
    data = hashlib.pbkdf2_hmac("sha256", secret, b"raftcoord tokens", _PBKDF2_ITERATIONS, 64)
    return data[:32], data[32:]


def _nonce(key: bytes, name: str, secret: bytes) -> bytes:
    return hmac.digest(key, name.encode() + b"\n" + secret, "sha256")


def _seal(nonce_key: bytes, pad_key: bytes, name: str, secret: bytes) -> bytes:
    nonce = _nonce(nonce_key, name, secret)
    return nonce + _xor(secret, hmac.digest(pad_key, nonce, "sha256"))


@functools.lru_cache(
    _UNSEAL_CACHE_SIZE
)  # each connection asks, and whoever reads this memory has the keys as well
def _unseal(nonce_key: bytes, pad_key: bytes, name: str, seal: bytes) -> bytes | None:
    if len(seal) != SEAL_BYTES:
        return None
    nonce, ciphertext = seal[:SECRET_BYTES], seal[SECRET_BYTES:]
    secret = _xor(ciphertext, hmac.digest(pad_key, nonce, "sha256"))
    return secret if hmac.compare_digest(nonce, _nonce(nonce_key, name, secret)) else None


def _xor(left: bytes, right: bytes) -> bytes:
    return (int.from_bytes(left, "big") ^ int.from_bytes(right, "big")).to_bytes(len(left), "big")
