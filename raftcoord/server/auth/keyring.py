"""The secrets of tokens, as this replica opens them from the log, and as the leader seals them anew.

The replicas' `secret` opens them. To change it, an operator gives all replicas the new one, with the old one
as `secret_old`, and later takes that away. Each leader seals the tokens for what it has.

Invariants:
  1. No secret of a token is kept here: each question opens it again, from the present state.
"""

from __future__ import annotations

import logging
from typing import Final

from raftcoord.machine import Machine
from raftcoord.protocol.authorization import SealToken
from raftcoord.protocol.requests import Command
from raftcoord.protocol.tokens import Sealer
from raftcoord.server.proposals.batcher import Batcher

logger = logging.getLogger(__name__)

_UNSEAL_FAILED_HINT: Final = "rotate them, or set secret_old to the `secret` with which they were made"


class Keyring:
    """Opens and seals the secrets of tokens."""

    def __init__(self, machine: Machine, batcher: Batcher, sealer: Sealer) -> None:
        self._machine, self._batcher, self.sealer = machine, batcher, sealer

    def __repr__(self) -> str:
        return f"<Keyring {self.sealer!r} {self._machine.tokens!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Always True: the keyring has no state (invariant 1)."""
        return True

    def keys_of(self, name: str) -> tuple[bytes, ...]:
        """Return the secrets of a token, the newest first; none if it is unknown here.

        Ask again when a proof arrives: a secret that was removed meanwhile proves nothing.
        """
        token = self._machine.tokens.find(name)
        unsealed = [] if token is None else [self.sealer.unseal(name, key.seals) for key in token.keys]
        return tuple(secret for secret in unsealed if secret is not None)

    def promote(self) -> None:
        """This replica is a ready leader: seal what was sealed with other secrets than its own."""
        unreadable = []
        for token in list(self._machine.tokens.table.values()):
            for key in token.keys:
                secret = self.sealer.unseal(token.name, key.seals)
                if secret is None:
                    unreadable.append(token.name)
                    continue
                seals = self.sealer.seal(token.name, secret)
                if tuple(seals) != key.seals:
                    command = Command(0, 0, 0, SealToken(token.name, key.seals[0], seals))
                    self._batcher.submit(lambda sequence, code, payload: None, command, bounded=False)
        if unreadable:
            logger.warning(
                "tokens_not_opened names=%.200r text=%r", sorted(set(unreadable)), _UNSEAL_FAILED_HINT
            )

    def demote(self) -> None:
        """Do nothing: the next leader seals the tokens again."""
