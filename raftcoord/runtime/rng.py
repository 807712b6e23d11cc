"""Random numbers for election jitter, backoff and identities."""

import random
import secrets
from typing import Final, Protocol


class Rng(Protocol):
    """A source of randomness."""

    def random(self) -> float:
        """Return a float in [0, 1)."""

    def token(self, size_bytes: int) -> bytes:
        """Return `size_bytes` random bytes for use as a unique id."""


# One generator per process, so that a forked child has only one to reseed. It is used for every message, so
# it must not make system calls.
_generator: Final = random.Random(secrets.randbits(128))


def reseed() -> None:
    """Reseed the generator, so that a forked child does not repeat its parent's sequence."""
    _generator.seed(secrets.randbits(128))


class SystemRng:
    """A generator seeded by the OS. Tokens come directly from the OS's secure random source."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<SystemRng>"

    def random(self) -> float:
        return _generator.random()

    def token(self, size_bytes: int) -> bytes:
        return secrets.token_bytes(size_bytes)


def draw_timeout_s(rng: Rng, low_s: float, high_s: float) -> float:
    """Draw a duration uniformly from [low_s, high_s)."""
    return low_s + (high_s - low_s) * rng.random()
