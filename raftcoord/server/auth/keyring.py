"""Token secrets: unseals them for authentication, and reseals them when the cluster secret is rotated.

The log stores token secrets sealed with the replicas' `secret`. To rotate it, an operator gives all replicas
the new value, with the old value as `secret_old`, and later removes `secret_old`. Each new leader reseals the
tokens with the secrets that it has.

Invariants:
  1. Token secrets are not cached: each lookup unseals them from the current state.
"""

import logging
from typing import Final

from raftcoord.machine import Machine
from raftcoord.protocol.authorization import SealToken
from raftcoord.protocol.requests import Command
from raftcoord.protocol.tokens import Sealer
from raftcoord.server.proposals.batcher import Batcher

logger = logging.getLogger(__name__)

_UNSEAL_FAILED_HINT: Final = (
    "rotate these tokens, or set secret_old to the `secret` that they were created with"
)


class Keyring:
    """Unseals and reseals token secrets."""

    def __init__(self, machine: Machine, batcher: Batcher, sealer: Sealer) -> None:
        self._machine = machine
        self._batcher = batcher
        self.sealer = sealer

    def __repr__(self) -> str:
        return f"<Keyring {self.sealer!r} {self._machine.tokens!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Always True: the keyring has no state (invariant 1)."""
        return True

    def keys_of(self, name: str) -> tuple[bytes, ...]:
        """Return a token's secrets, newest first; empty if this replica does not know the token.

        Do not cache the result: a secret that has since been removed must not authenticate a client.
        """
        token = self._machine.tokens.find(name)
        unsealed = [] if token is None else [self.sealer.unseal(name, key.seals) for key in token.keys]
        return tuple(secret for secret in unsealed if secret is not None)

    def promote(self) -> None:
        """Reseal every token that was not sealed with exactly this replica's secrets."""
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
            names = ",".join(sorted(set(unreadable)))
            logger.warning("tokens_not_opened names=%.200s text=%r", names, _UNSEAL_FAILED_HINT)

    def demote(self) -> None:
        """Do nothing: the next leader seals the tokens again."""
