"""Decides what the bearer of each token may do on this replica.

Invariants:
  1. Only a leader refuses for good, behind a read barrier. Others may lag: they send the client elsewhere.
  2. What is permitted here is logged later. If the right is taken away meanwhile, the log ends the session
     before that, and the operation is not applied.
  3. The same holds for reads, which see the state after that: they are judged again before they are answered.
  4. Tokens themselves are only changed by who has proved that he may, also while everybody else is let in.
  5. A cluster that a program runs belongs to its user: while nobody needs a token, only that user, and root,
     get in. `raftcoord auth observe` lets others in, too.
  6. A replica that has heard no leader since its start goes by the tokens of its last snapshot. Some may have
     been removed since then: so it shows what is stored only to who proves the `secret`.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from typing import Any, Final

from raftcoord.machine import Machine
from raftcoord.protocol.authorization import Access
from raftcoord.protocol.operation import Needs, Operation
from raftcoord.protocol.permissions import ALL_RIGHTS, MissingPermission, Rights
from raftcoord.protocol.tokens import NO_BEARER, SECRET_BEARER
from raftcoord.runtime.socket_owner import GONE, owner_of
from raftcoord.server.auth.audit import Audit
from raftcoord.server.config.settings import ServerConfig
from raftcoord.server.net.connection import Connection

ADMINISTRATION: Final = MissingPermission(Needs.ADMIN)
TOKEN_NEEDED: Final = "a token is needed: set RAFTCOORD_TOKEN or pass token=. `raftcoord token add` makes one"
OF_ANOTHER_USER: Final = "this cluster belongs to another user of this machine: ask that user for a token"
KNOWS_NOTHING: Final = "knows no tokens yet: ask another one, or prove the `secret`"

logger = logging.getLogger(__name__)


def users_of_this_process() -> frozenset[int]:
    """Return whose programs this process belongs to: the one who runs it, also with `sudo`, and root."""
    if not hasattr(os, "geteuid"):  # where no replica runs
        return frozenset()
    behind_sudo = os.environ.get("SUDO_UID", "") if os.geteuid() == 0 else ""
    return frozenset({0, os.geteuid(), *([int(behind_sudo)] if behind_sudo.isdecimal() else [])})


class Authorizer:
    """Goes by the grants in the log.

    Args:
        is_of_program: whether a program runs this replica, such as `raftcoord up`.

    Attributes:
        audit: gets all refusals.
        is_needed: whether anybody is judged at all, as of the last turn.
    """

    def __init__(self, machine: Machine, config: ServerConfig, *, is_of_program: bool = False) -> None:
        self._machine = machine
        self.audit = Audit(all_writes=config.audit == "writes")
        self._is_local = config.is_on_loopback
        self._has_secret = bool(config.client_secrets)  # that somebody could prove
        self._users = users_of_this_process() if is_of_program and config.is_on_loopback else frozenset()
        self._known: tuple[Any, int] = (None, 0)
        self._refuses = self._observes = self._begins_to_observe = False
        self.is_needed = True  # until it is known
        self._has_heard_leader = False
        self._changes_told = 0  # to the clients: what has changed since then ends sessions in this turn
        self._answers_on_access = 0

    def __repr__(self) -> str:
        return f"<Judge refuses={self._refuses} observes={self._observes}>"

    def _look(self) -> bool:
        """Return whether anybody is judged at all."""
        tokens = self._machine.tokens
        known, changes = self._known
        if tokens is not known or tokens.changes != changes:
            self._known = tokens, tokens.changes
            self._refuses = tokens.needs_token(is_local=self._is_local)
            self._observes = tokens.access is Access.OBSERVED
            if self._answers_on_access != tokens.answers_on_access:  # perhaps the same again: begin anew
                self._answers_on_access = tokens.answers_on_access
                self._begins_to_observe = self._observes
                self.audit.notes.clear()
            self.is_needed = self._refuses or self._observes
        return self.is_needed

    @property
    def access(self) -> str:
        """Whom this replica lets in: "open", or "observed" if it notes who has no token, or "closed"."""
        self._look()
        return "closed" if self._refuses else "observed" if self._observes else "open"

    def is_ignorant(self, bearer: str) -> bool:
        """Whether this replica cannot judge the bearer: it starts or joins, or its disk was full then."""
        is_shared = self._has_secret and not self._is_local
        return bearer != SECRET_BEARER and is_shared and self._machine.identity is None

    def refuses(self, bearer: str) -> bool:
        """Whether somebody needs a token and has none."""
        return self._look() and self._refuses and bearer == NO_BEARER

    def refusal_of(self, bearer: str, who: str) -> str | None:
        """Return why somebody is not let in, in at most 190 characters; None if he is."""
        if self.refuses(bearer):
            self.audit.refused(bearer, who, "connect", "a token")
            return TOKEN_NEEDED
        if self._observes and bearer == NO_BEARER:
            self.audit.would_refuse(bearer, who, "a token")
        return None

    def refusal_of_user(self, connection: Connection) -> str | None:
        """Return why a client of another user is not let in; None if he is, or nobody knows whose it is."""
        if not self._users or connection.bearer != NO_BEARER or self._look():
            return None
        user = connection.user(owner_of)
        if user is None:
            logger.warning(
                "users_unknown text=%r", "every user of this machine gets in until there is a token"
            )
            self._users = frozenset()
        if user is None or user in self._users:
            return None
        if user != GONE:
            self.audit.refused(connection.bearer, connection.who, "connect", "a token")
        return OF_ANOTHER_USER

    def begin_to_observe(self, connections: Iterable[Connection]) -> None:
        """If the cluster is observed since now, note who is connected already and would be refused.

        Call this in each turn that has changed the state, after the ends of sessions.
        """
        self._changes_told = self._machine.tokens.changes
        if self._look() and self._begins_to_observe:
            self._begins_to_observe = False
            for connection in connections:
                if connection.who:
                    self.refusal_of(connection.bearer, connection.who)

    def may_be_removed(self, bearer: str, age_s: float | None) -> bool:
        """Whether this replica must not show the bearer what is stored.

        Args:
            age_s: how old the state is, or None if that is unknown.
        """
        self._has_heard_leader = self._has_heard_leader or age_s is not None
        is_known = self._has_heard_leader or not self._has_secret or bool(self._users and bearer == NO_BEARER)
        return not is_known and bearer != SECRET_BEARER

    def lack_for(self, bearer: str, operation: Operation[Any]) -> MissingPermission | None:
        """Return what the bearer needs for an operation, and does not have."""
        if not self._look():
            return None
        return self._counting(bearer, self.rights_of(bearer).lack_for(operation))

    def has_lost_right(self, bearer: str, operation: Operation[Any]) -> bool:
        """Whether this turn has taken away the right to a read that waited: its session is about to end."""
        if self._machine.tokens.changes == self._changes_told:
            return False
        return self._look() and self._refuses and self.rights_of(bearer).lack_for(operation) is not None

    def lack_to_administer(self, bearer: str, *, proven: bool) -> MissingPermission | None:
        """Return what the bearer needs to act as an operator, and does not have.

        Args:
            proven: he must have proved it, even if everybody is let in.
        """
        if not self._look() and not proven:
            return None
        lack = None if self.rights_of(bearer).permits(ADMINISTRATION) else ADMINISTRATION
        return lack if proven else self._counting(bearer, lack)

    def _counting(self, bearer: str, lack: MissingPermission | None) -> MissingPermission | None:
        """Return what is missing if that counts; else note it."""
        if lack is None or self._refuses:
            return lack
        if bearer != NO_BEARER:  # nobody was noted when he connected
            self.audit.would_refuse(bearer, bearer, lack.option)
        return None

    def rights_in_force(self, bearer: str) -> Rights:
        """Return what this bearer may do now; everything while nobody needs a token."""
        return self.rights_of(bearer) if self._look() and self._refuses else ALL_RIGHTS

    def rights_of(self, bearer: str) -> Rights:
        """Return what the bearer of this token may do."""
        if bearer == SECRET_BEARER:
            return ALL_RIGHTS
        token = self._machine.tokens.find(bearer)
        return Rights() if token is None else token.rights
