"""`Admin`: asks the replicas of a cluster, and has the leader carry out what operators want.

Invariants:
  1. Every request may be repeated: a second one finds its work done, or joins it. So `Admin` sends a request
     that got no answer to the next leader.
  2. `discovery.py` finds the replicas and their leader, for this and for all commands.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from raftcoord.admin.clusters import require_single_cluster
from raftcoord.admin.discovery import TIMEOUT_S, Discovery, Reached, successful_statuses
from raftcoord.admin.member_list import find_member, list_members
from raftcoord.admin.observer import ObserveError, resolve_addresses
from raftcoord.client.addresses import ADDRESS_ENVIRONMENT, address_from_environment, parse_addresses
from raftcoord.client.timeouts import parse_delay_ms
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.errors import (
    BadRequest,
    NotConnected,
    RaftcoordError,
    RequestImpossible,
)
from raftcoord.protocol.permissions import Permissions, check_pattern
from raftcoord.protocol.public import public
from raftcoord.protocol.tokens import SECRET_BYTES, Token

if TYPE_CHECKING:
    from raftcoord.backup.backup_file import BackupInfo

VERIFY_TIMEOUT_S: Final = 300.0  # the replicas read all of their states
_RETRY_S: Final = 0.1


class Upgrade(NamedTuple):
    """The cluster's version before an upgrade, and after it."""

    before: int
    after: int


class Comparison(NamedTuple):
    """What a comparison of the replicas has found, by their names.

    Attributes:
        majority: whether a majority of all replicas agrees. If it does, the `different` ones have stopped.
        same: those with the state that most of them have.
        skipped: those that could not take part, for instance because they wrote a snapshot.
        absent: the voters that are not connected. One may have stopped because its state differs.
    """

    majority: bool
    same: tuple[str, ...]
    different: tuple[str, ...]
    skipped: tuple[str, ...]
    absent: tuple[str, ...] = ()


class Refusal(NamedTuple):
    """Who would be refused if everybody needed a token, and what is missing.

    Attributes:
        who: the token, or the program without one, and its host.
        missing: the option of `raftcoord token grant` that permits it, or "a token".
    """

    who: str
    missing: str
    times: int


class LastRefusal(NamedTuple):
    """What a replica has refused a moment ago.

    Attributes:
        token: "" if the client had none; then `who` says which one it was.
        missing: as in `Refusal`.
    """

    ago_s: float
    token: str
    who: str
    what: str
    missing: str
    times: int


@public("raftcoord")
class Admin:
    """Operates a cluster.

    Args:
        address: the client addresses of its replicas, "host:port,…"; None for those in RAFTCOORD_ADDRESS.
        token: as for a `Client`.
        secret: that of the replicas, which permits everything; in place of a token.

    Raises:
        ValueError: there is no address, or one is invalid, or the token is none.
    """

    def __init__(
        self,
        address: str | Iterable[str] | None = None,
        *,
        token: str | None = None,
        secret: str | None = None,
    ) -> None:
        given = address or address_from_environment()
        if not given:
            raise ValueError(f"no address: pass one, or set {ADDRESS_ENVIRONMENT}")
        self.addresses = parse_addresses(given)
        source = TokenSource(token) if secret is None else TokenSource.of_secret(secret)
        self._discovery = Discovery(self.addresses, source)

    def __repr__(self) -> str:
        return f"<Admin of {','.join(self.addresses)}>"

    def statuses(self, timeout: float = 1.0) -> dict[str, dict[str, Any] | ObserveError]:
        """Return the status of each replica by address, or why it did not answer.

        All members are asked, whatever addresses this object has: the first answers name them. If these
        addresses lead to several clusters, the answers are from all of them.

        Args:
            timeout: how long to wait for each step of an answer, in seconds. If other replicas are connected
                with a silent one, it gets more time.
        """
        return self._discovery.statuses(timeout)

    def transfer_leadership(self, target: str | None = None, timeout: float = TIMEOUT_S) -> bool:
        """Let another replica lead: `target`, or the most up-to-date one. Return whether that succeeded."""
        return bool(self.ask_leader("transfer", target, timeout=timeout))

    def end_session(self, session: int, timeout: float = TIMEOUT_S) -> None:
        """End the session of a client, and release all that it holds. The client is told.

        Raises: as `transfer_leadership`.
        """
        self.ask_leader("session_end", session, timeout=timeout)

    def upgrade(self, *, check: bool = False, timeout: float = TIMEOUT_S) -> Upgrade:
        """Raise the cluster's version to the newest one that all replicas know.

        Args:
            check: only return what would happen.

        Raises:
            RequestImpossible: a replica runs an older release, or cannot be reached.
        """
        response = self.ask_leader("upgrade", check, timeout=timeout)
        return Upgrade(response["before"], response["after"])

    def verify(self, timeout: float = VERIFY_TIMEOUT_S) -> Comparison:
        """Have all replicas compare their states. If a majority agrees, one that differs stops."""
        response = self.ask_leader("verify", timeout=timeout)
        names = (tuple(response[key]) for key in ("same", "different", "skipped", "absent"))
        return Comparison(response["majority"], *names)

    # Members. Every method returns when its change, or the order for it, is committed.

    def members(self, timeout: float = 1.0) -> list[dict[str, Any]]:
        """Return all members, and the replicas that may join, as the leader sees them if there is one.

        Raises:
            NotConnected: no replica answered.
            RequestImpossible: the addresses lead to several clusters.
        """
        responses = self.statuses(timeout)
        require_single_cluster(successful_statuses(responses))
        return list_members(responses)

    def add_member(
        self, name: str, peer: str, *, learner: bool = False, timeout: float = TIMEOUT_S
    ) -> list[str]:
        """Let a new replica join, which has the members under `peers` or `join`. Return warnings.

        It copies the data without a vote first, and becomes a voter by itself once it keeps up.

        Args:
            peer: its peer address, "host:port".
            learner: it never gets a vote, and only reads along.

        Raises:
            RequestImpossible: the name is taken, or there are too many members.
        """
        return self._change_membership("member_add", name, peer, learner, timeout=timeout)

    def remove_member(self, name: str, timeout: float = TIMEOUT_S) -> list[str]:
        """Remove a member for good, or withdraw the order that it may join. Return warnings.

        Raises:
            RequestImpossible: there is no such member, or too few of the others answer.
        """
        if ":" in name:  # the address of a replica that is expected in the place of a member
            name = self._canonical_peer_address(name, lambda member: bool(member["standing"] == "expected"))
        return self._change_membership("member_remove", name, timeout=timeout)

    def replace_member(self, name: str, peer: str, timeout: float = TIMEOUT_S) -> list[str]:
        """Let a new replica at a peer address take the name and the place of a member. Return warnings.

        The old one is removed when the new one keeps up; it may be lost already.

        Raises:
            RequestImpossible: there is no such member, or it is being replaced already.
        """
        peer = self._canonical_peer_address(peer, lambda member: name in (member["name"], member["id"]))
        return self._change_membership("member_replace", name, peer, timeout=timeout)

    def move_member(self, name: str, peer: str, timeout: float = TIMEOUT_S) -> list[str]:
        """Tell the others the new peer address of a member. It tells them itself if it reaches any of them.

        Raises:
            RequestImpossible: there is no such member.
        """
        return self._change_membership("member_move", name, peer, timeout=timeout)

    def _canonical_peer_address(self, peer: str, is_wanted: Callable[[dict[str, Any]], bool]) -> str:
        """Return the peer address of a member as its settings write it, if `peer` is another text for it.

        A replica is let in at the very address that was ordered. One with a new disk has its old settings.
        """
        with contextlib.suppress(NotConnected):  # whoever carries out the change says so, too
            known = sorted(
                {candidate["peer_address"] for candidate in self.members() if is_wanted(candidate)}
            )
            endpoints = resolve_addresses([peer, *known])
            return next(
                (candidate for candidate in known if {*endpoints[candidate]} & {*endpoints[peer]}), peer
            )
        return peer

    def lead_member(self, name: str, timeout: float = TIMEOUT_S) -> None:
        """Let a member lead, and return when it does.

        Raises:
            RequestImpossible: there is no such member with a vote, or it did not take over in time.
        """
        deadline = time.monotonic() + timeout
        while (member := find_member(self.members(), name))["standing"] == "voter":
            remaining_s = deadline - time.monotonic()
            if member["is_leader"]:
                return
            if remaining_s <= 0:
                reason = member["problem"] or f"it lacks {member['behind'] or 0} entries of the log"
                raise RequestImpossible(f"{name} did not take over within {timeout:g} s: {reason}")
            with contextlib.suppress(BadRequest):  # it leads since a moment, and does not serve yet
                self.ask_leader("transfer", member["id"], timeout=remaining_s)
            time.sleep(_RETRY_S)
        raise RequestImpossible(f"{name} has no vote yet, and cannot lead: it is {member['standing']}")

    def _change_membership(self, request: str, *arguments: Any, timeout: float) -> list[str]:
        request_id = secrets.token_hex(8)  # by which a leader knows a request that is repeated
        return [str(text) for text in self.ask_leader(request, *arguments, request_id, timeout=timeout) or []]

    # Tokens, for who proves one with `admin`, or the `secret`.

    def tokens(self, timeout: float = TIMEOUT_S) -> list[dict[str, Any]]:
        """Return the name of each token, what it permits, and how many sessions it has."""
        return list(self.ask_leader("token_list", timeout=timeout))

    def add_token(
        self,
        name: str,
        *,
        read: Iterable[str] = (),
        write: Iterable[str] = (),
        admin: bool = False,
        timeout: float = TIMEOUT_S,
    ) -> str:
        """Add a token, and return its text for `Client(token=…)`. Nobody can read that again later.

        Args:
            read, write: grants: prefixes of names that end with `/`, whole names, or `*` for all. Writing
                includes reading.
            admin: it permits to administer the cluster: members, backups, upgrades, tokens.

        Raises:
            ValueError: the name or a grant is not valid.
            RequestImpossible: there is such a token already, or the replicas have no `secret`.
            AccessDenied: the token of this administrator has no `admin`.
        """
        token = Token(name, secrets.token_bytes(SECRET_BYTES))
        self.ask_leader("token_add", name, token.secret, _build_rights(read, write, admin), timeout=timeout)
        return token.text

    def grant(
        self,
        name: str,
        *,
        read: Iterable[str] = (),
        write: Iterable[str] = (),
        admin: bool = False,
        timeout: float = TIMEOUT_S,
    ) -> None:
        """Let a token permit more. Raises: as `add_token`."""
        self.ask_leader("token_grant", name, _build_rights(read, write, admin), timeout=timeout)

    def revoke(
        self,
        name: str,
        *,
        read: Iterable[str] = (),
        write: Iterable[str] = (),
        admin: bool = False,
        timeout: float = TIMEOUT_S,
    ) -> bool:
        """Take grants away from a token. Its sessions end, and with them their locks.

        Returns: whether it had one of these grants.
        """
        return bool(self.ask_leader("token_revoke", name, _build_rights(read, write, admin), timeout=timeout))

    def rotate_token(self, name: str, *, keep_old: float | str = 0, timeout: float = TIMEOUT_S) -> str:
        """Give a token a new text, and return it. Sessions and locks stay.

        Args:
            keep_old: how long the old text counts beside the new one, such as "24h".
        """
        token = Token(name, secrets.token_bytes(SECRET_BYTES))
        keep_ms = parse_delay_ms(keep_old, what="keep_old")
        self.ask_leader("token_rotate", name, token.secret, keep_ms, timeout=timeout)
        return token.text

    def remove_token(self, name: str, timeout: float = TIMEOUT_S) -> bool:
        """Remove a token. Its sessions end, and with them their locks. Return whether there was one."""
        return bool(self.ask_leader("token_remove", name, timeout=timeout))

    def access(self, change: Literal["observe", "on"] | None = None, timeout: float = TIMEOUT_S) -> str:
        """Return who needs a token: "open", "observed", "closed" or "closed_beyond_loopback".

        Args:
            change: "on" if everybody needs one from now on; "observe" if nobody does, and it is noted who
                would be refused.
        """
        return str(self.ask_leader("access", change, timeout=timeout))

    def refusals(self, timeout: float = TIMEOUT_S) -> list[Refusal]:
        """Return who would have been refused since the cluster is observed, as far as the replicas remember.

        Raises:
            NotConnected: a replica did not answer, and may know of more.
        """
        counts: dict[tuple[str, str], int] = {}
        for notes in self.ask_each("access_notes", timeout).values():
            for who, missing, count in notes:
                counts[who, missing] = counts.get((who, missing), 0) + count
        return [Refusal(*note, count) for note, count in sorted(counts.items())]

    def last_refusals(self, timeout: float = TIMEOUT_S) -> list[LastRefusal]:
        """Return who was refused last, the newest first, as far as the replicas that answer remember."""
        responses = self.ask_each("refusals", timeout, skips_silent=True).values()
        return sorted(LastRefusal(*refusal) for refusals in responses for refusal in refusals)

    # Requests.

    def backup(
        self, path: str | os.PathLike[str], progress: Callable[[int, int], object] | None = None
    ) -> BackupInfo:
        """Write a backup of the running store to a file, which replaces an older one when it is whole.

        It has everything that was acknowledged before this call. Clients go on working meanwhile.

        Args:
            progress: called with the bytes written so far, and with their final number.

        Raises:
            NotConnected: no replica could send all of it undamaged.
            Rejected: the leader sends another backup already.
            BackupError: the file there is a backup of another cluster.
            OSError: the file cannot be written.
        """
        from raftcoord.admin.backup import take_backup  # which needs more than other requests

        started_at = time.monotonic()
        info = take_backup(self.reach_leader, os.fspath(path), progress)
        with contextlib.suppress(RaftcoordError):  # an older cluster cannot note it, and the backup is good
            self.ask_leader("backup_taken", round((time.monotonic() - started_at) * 1000))
        return info

    def ask_leader(self, request: str, *arguments: Any, timeout: float = TIMEOUT_S) -> Any:
        """Make a request of the leader, whichever replica that is, and return its answer.

        Raises:
            NotConnected: no leader answered within `timeout` seconds; the text says what each replica did.
            Rejected: the leader refused, or the addresses lead to several clusters; nothing was changed.
        """
        return self.find_leader(request, *arguments, timeout=timeout)[1]

    def find_leader(self, request: str, *arguments: Any, timeout: float = TIMEOUT_S) -> tuple[str, Any]:
        """As `ask_leader`; return also the address of the replica that answered."""
        connection, response, _ = self.reach_leader(request, *arguments, timeout=timeout)
        connection.close()
        return connection.address, response

    def reach_leader(self, request: str, *arguments: Any, timeout: float = TIMEOUT_S) -> Reached:
        """As `ask_leader`; return also the connection, which the caller closes."""
        return self._discovery.reach_leader(request, *arguments, timeout_s=timeout)

    def ask_each(
        self, request: str, timeout: float = TIMEOUT_S, *, skips_silent: bool = False
    ) -> dict[str, Any]:
        """Make a request of each member, and return the answers by address.

        Raises:
            NotConnected: one did not answer, unless `skips_silent`.
            Rejected: one refused.
        """
        return self._discovery.ask_each(request, timeout, skips_silent=skips_silent)


def _build_rights(read: Iterable[str], write: Iterable[str], admin: bool) -> Permissions:
    normalized = ((grants,) if isinstance(grants, str) else grants for grants in (read, write))
    reads, writes = (tuple(map(check_pattern, grants)) for grants in normalized)
    return Permissions(reads, writes, admin)
