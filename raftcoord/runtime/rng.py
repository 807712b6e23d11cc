"""Randomness: election jitter, back-off, identities."""

from __future__ import annotations

import random
import secrets
from typing import Final, Protocol


class Rng(Protocol):
    """A source of randomness."""

    def random(self) -> float:
        """Return a float in [0, 1)."""

    def token(self, size_bytes: int) -> bytes:
        """Return random bytes, enough to be unique."""


# One for the process, so that a fork has one to seed. Drawn for every message: no system call.
_generator: Final = random.Random(secrets.randbits(128))


def reseed() -> None:
    """Draw other numbers from now on than a process that has the same state, such as a parent."""
    _generator.seed(secrets.randbits(128))


class SystemRng:
    """Randomness seeded by the operating system; tokens come from it directly."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<SystemRng>"

    def random(self) -> float:
        return _generator.random()

    def token(self, size_bytes: int) -> bytes:
        return secrets.token_bytes(size_bytes)


def draw_timeout_s(rng: Rng, low_s: float, high_s: float) -> float:
    """Draw a duration evenly from [low_s, high_s)."""
    return low_s + (high_s - low_s) * rng.random()
