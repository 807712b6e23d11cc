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
from raftcoord.protocol.permissions import ALL_PERMISSIONS, MissingPermission, Permissions
from raftcoord.protocol.tokens import ANONYMOUS, SECRET_PRINCIPAL
from raftcoord.runtime.socket_owner import CLOSED, peer_uid
from raftcoord.server.auth.audit import Audit
from raftcoord.server.config.settings import ServerConfig
from raftcoord.server.net.connection import Connection

ADMIN_PERMISSION: Final = MissingPermission(Needs.ADMIN)
TOKEN_NEEDED: Final = "a token is needed: set RAFTCOORD_TOKEN or pass token=. `raftcoord token add` makes one"
OWNED_BY_ANOTHER_USER: Final = (
    "this cluster belongs to another user of this machine: ask that user for a token"
)
NO_AUTH_STATE: Final = "knows no tokens yet: ask another one, or prove the `secret`"

logger = logging.getLogger(__name__)


def process_owner_uids() -> frozenset[int]:
    """Return whose programs this process belongs to: the one who runs it, also with `sudo`, and root."""
    if not hasattr(os, "geteuid"):  # where no replica runs
        return frozenset()
    sudo_uid = os.environ.get("SUDO_UID", "") if os.geteuid() == 0 else ""
    return frozenset({0, os.geteuid(), *([int(sudo_uid)] if sudo_uid.isdecimal() else [])})


class Authorizer:
    """Goes by the grants in the log.

    Args:
        is_of_program: whether a program runs this replica, such as `raftcoord up`.

    Attributes:
        audit: gets all refusals.
        is_needed: whether anybody is judged at all, as of the last turn.
    """

    def __init__(self, machine: Machine, config: ServerConfig, *, is_embedded: bool = False) -> None:
        self._machine = machine
        self.audit = Audit(all_writes=config.audit == "writes")
        self._is_local = config.is_on_loopback
        self._has_secret = bool(config.client_secrets)  # that somebody could prove
        self._owner_uids = process_owner_uids() if is_embedded and config.is_on_loopback else frozenset()
        self._cached_tokens: tuple[Any, int] = (None, 0)
        self._is_enforcing = self._is_permissive = self._became_permissive = False
        self.is_enabled = True  # until it is known
        self._has_heard_leader = False
        self._notified_changes = 0  # to the clients: what has changed since then ends sessions in this turn
        self._access_changes = 0

    def __repr__(self) -> str:
        return f"<Authorizer refuses={self._is_enforcing} observes={self._is_permissive}>"

    def _refresh(self) -> bool:
        """Return whether anybody is judged at all."""
        tokens = self._machine.tokens
        cached, changes = self._cached_tokens
        if tokens is not cached or tokens.changes != changes:
            self._cached_tokens = tokens, tokens.changes
            self._is_enforcing = tokens.needs_token(is_local=self._is_local)
            self._is_permissive = tokens.access is Access.OBSERVED
            if self._access_changes != tokens.access_updates:  # perhaps the same again: begin anew
                self._access_changes = tokens.access_updates
                self._became_permissive = self._is_permissive
                self.audit.permissive_denials.clear()
            self.is_enabled = self._is_enforcing or self._is_permissive
        return self.is_enabled

    @property
    def access(self) -> str:
        """Whom this replica lets in: "open", or "observed" if it notes who has no token, or "closed"."""
        self._refresh()
        return "closed" if self._is_enforcing else "observed" if self._is_permissive else "open"

    def lacks_auth_state(self, principal: str) -> bool:
        """Whether this replica cannot judge the bearer: it starts or joins, or its disk was full then."""
        is_shared = self._has_secret and not self._is_local
        return principal != SECRET_PRINCIPAL and is_shared and self._machine.identity is None

    def lacks_required_token(self, principal: str) -> bool:
        """Whether somebody needs a token and has none."""
        return self._refresh() and self._is_enforcing and principal == ANONYMOUS

    def connect_error(self, principal: str, client: str) -> str | None:
        """Return why somebody is not let in, in at most 190 characters; None if he is."""
        if self.lacks_required_token(principal):
            self.audit.record_denial(principal, client, "connect", "a token")
            return TOKEN_NEEDED
        if self._is_permissive and principal == ANONYMOUS:
            self.audit.record_permissive_denial(principal, client, "a token")
        return None

    def local_user_error(self, connection: Connection) -> str | None:
        """Return why a client of another user is not let in; None if he is, or nobody knows whose it is."""
        if not self._owner_uids or connection.principal != ANONYMOUS or self._refresh():
            return None
        uid = connection.peer_uid(peer_uid)
        if uid is None:
            logger.warning(
                "users_unknown text=%r", "every user of this machine gets in until there is a token"
            )
            self._owner_uids = frozenset()
        if uid is None or uid in self._owner_uids:
            return None
        if uid != CLOSED:
            self.audit.record_denial(connection.principal, connection.client_label, "connect", "a token")
        return OWNED_BY_ANOTHER_USER

    def audit_existing_connections(self, connections: Iterable[Connection]) -> None:
        """If the cluster is observed since now, note who is connected already and would be refused.

        Call this in each turn that has changed the state, after the ends of sessions.
        """
        self._notified_changes = self._machine.tokens.changes
        if self._refresh() and self._became_permissive:
            self._became_permissive = False
            for connection in connections:
                if connection.client_label:
                    self.connect_error(connection.principal, connection.client_label)

    def may_be_revoked(self, principal: str, age_s: float | None) -> bool:
        """Whether this replica must not show the bearer what is stored.

        Args:
            age_s: how old the state is, or None if that is unknown.
        """
        self._has_heard_leader = self._has_heard_leader or age_s is not None
        is_current = (
            self._has_heard_leader
            or not self._has_secret
            or bool(self._owner_uids and principal == ANONYMOUS)
        )
        return not is_current and principal != SECRET_PRINCIPAL

    def missing_permission(self, principal: str, operation: Operation[Any]) -> MissingPermission | None:
        """Return what the bearer needs for an operation, and does not have."""
        if not self._refresh():
            return None
        return self._enforce_or_audit(principal, self.permissions_of(principal).missing_permission(operation))

    def has_lost_permission(self, principal: str, operation: Operation[Any]) -> bool:
        """Whether this turn has taken away the right to a read that waited: its session is about to end."""
        if self._machine.tokens.changes == self._notified_changes:
            return False
        return (
            self._refresh()
            and self._is_enforcing
            and self.permissions_of(principal).missing_permission(operation) is not None
        )

    def missing_admin_permission(self, principal: str, *, require_auth: bool) -> MissingPermission | None:
        """Return what the bearer needs to act as an operator, and does not have.

        Args:
            proven: he must have proved it, even if everybody is let in.
        """
        if not self._refresh() and not require_auth:
            return None
        missing = None if self.permissions_of(principal).permits(ADMIN_PERMISSION) else ADMIN_PERMISSION
        return missing if require_auth else self._enforce_or_audit(principal, missing)

    def _enforce_or_audit(
        self, principal: str, missing: MissingPermission | None
    ) -> MissingPermission | None:
        """Return what is missing if that counts; else note it."""
        if missing is None or self._is_enforcing:
            return missing
        if principal != ANONYMOUS:  # nobody was noted when he connected
            self.audit.record_permissive_denial(principal, principal, missing.option)
        return None

    def effective_permissions(self, principal: str) -> Permissions:
        """Return what this bearer may do now; everything while nobody needs a token."""
        return self.permissions_of(principal) if self._refresh() and self._is_enforcing else ALL_PERMISSIONS

    def permissions_of(self, principal: str) -> Permissions:
        """Return what the bearer of this token may do."""
        if principal == SECRET_PRINCIPAL:
            return ALL_PERMISSIONS
        token = self._machine.tokens.find(principal)
        return Permissions() if token is None else token.rights
