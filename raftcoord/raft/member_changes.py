"""The leader's side of membership changes, one server at a time (thesis, 4.1).

`membership.py` computes the next configuration, for operators' requests and for the automatic steps that
follow them. This module decides when it is safe to propose, and tracks which members are responsive.
Single-server changes (ConfChange in etcd) replace joint consensus, which is not implemented.

Invariants:
  1. One change at a time: the next is appended only after the previous one is committed.
  2. No change before the leader has committed an entry of its own term. Otherwise two disjoint quorums are
     possible (Ongaro's 2015 correction). Only a ready leader calls `propose_next_change`.
  3. A leader never appends its own removal. It transfers leadership, and the next leader removes it.
  4. No change leaves the cluster without a reachable quorum. A voter counts as reachable only if it has
     responded since the change became due.
  5. Every request ends: committed, rejected with a reason, or with `NotLeaderError`.
  6. If a replica loses its data directory repeatedly, the same leader delays each rejoin longer, and finally
     leaves it to an operator.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Coroutine
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from raftcoord.members.address_book import AddressBook
from raftcoord.members.membership import (
    Contact,
    Member,
    Membership,
    MembershipChange,
    PeerView,
    has_quorum,
    is_changing,
    next_membership,
    replaced_in_place,
)
from raftcoord.members.membership_log import MembershipLog, encode_membership_entry
from raftcoord.protocol.errors import RequestImpossible
from raftcoord.protocol.versions import FOLDERS_SINCE
from raftcoord.raft.interface import NotLeaderError
from raftcoord.raft.replication import Replication
from raftcoord.runtime import Clock
from raftcoord.storage.journal.journal import Journal

logger = logging.getLogger(__name__)

REQUESTS_MAX: Final = 100
DOWN_AFTER_TIMEOUTS: Final = 3  # election timeouts of silence after which a member counts as down
TRANSFER_PAUSE_S: Final = 5.0  # between transfer attempts, so that clients are served
REJOINS_PER_DAY_MAX: Final = 5  # automatic rejoins per replica
_DAY_S: Final = 86_400.0


class _MembershipRequest(msgspec.Struct, frozen=True):
    """A membership change that an operator is waiting for."""

    change: MembershipChange
    done: asyncio.Future[None]
    requested_at: float

    def end(self, error: Exception | None = None) -> None:
        if self.done.done():
            return
        if error is None:
            self.done.set_result(None)
        else:
            self.done.set_exception(error)


class MemberChanges:
    """Queues membership requests and proposes configuration changes while this replica is the leader.

    Args:
        own_id: this replica's id.
        own: this replica's contact details.
        timeout_s: the election timeout.
        version: returns the cluster version.
        may_heal: whether a replica that lost its data directory may rejoin without an operator's request.
        heal_pause_s: the delay before its second rejoin; quadrupled for each later one.
        transfer: transfers leadership to another voter, and returns whether that succeeded.
        spawn: runs a coroutine as an engine task.

    Attributes:
        is_idle: whether `propose_next_change` has nothing to do and can be skipped.
    """

    def __init__(
        self,
        *,
        own_id: str,
        own: Contact,
        membership_log: MembershipLog,
        journal: Journal,
        replication: Replication,
        address_book: AddressBook,
        clock: Clock,
        timeout_s: float,
        version: Callable[[], int],
        may_heal: bool,
        heal_pause_s: float,
        transfer: Callable[[], Coroutine[Any, Any, bool]],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._id, self._own_contact = own_id, own
        self._membership_log = membership_log
        self._journal = journal
        self._replication = replication
        self._address_book = address_book
        self._clock = clock
        self._timeout_s = timeout_s
        self._transfer, self._spawn = transfer, spawn
        self._version = version
        self._may_heal = may_heal
        self._heal_pause_s = heal_pause_s
        self._rejoin_times: dict[str, list[float]] = {}  # rejoins that this replica approved, by name
        self._requests: deque[_MembershipRequest] = deque()
        self._uncommitted: list[tuple[int, _MembershipRequest]] = []  # (log index, request)
        self._catch_up_rounds: dict[str, tuple[int, float]] = {}  # by joiner: (target index, start time)
        self._due_since: dict[Membership, float] = {}  # when each automatic step became due
        self._transfer_at = 0.0
        self.is_idle, self._seen_version = False, 0

    def __repr__(self) -> str:
        return f"<MemberChanges requests={len(self._requests)} uncommitted={len(self._uncommitted)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no request is queued or uncommitted."""
        return not (self._requests or self._uncommitted)

    async def request(self, change: MembershipChange) -> None:
        """Queue a membership change and wait until it is committed.

        Raises:
            NotLeaderError: leadership was lost. The change may still take effect.
            RequestImpossible: the change is unsafe or invalid. Nothing was changed.
        """
        if len(self._requests) >= REQUESTS_MAX:
            raise RequestImpossible(
                f"too many pending membership changes (limit {REQUESTS_MAX}); try again later"
            )
        request = _MembershipRequest(change, asyncio.get_running_loop().create_future(), self._clock.now())
        self._requests.append(request)
        self.is_idle = False
        await request.done

    def poll(self) -> None:
        """Leave the idle state if a wiped peer was found or the cluster version has changed."""
        if self._address_book.has_wiped_peers or self._seen_version != self._version():
            self.is_idle = False

    def on_peer_up(self) -> None:
        """Leave the idle state: the new peer may be an expected joiner, or may have moved."""
        self.is_idle = False

    def end_leadership(self) -> None:
        """Fail all pending requests. The next leader continues from the configuration in its log."""
        for request in [*self._requests, *(request for _, request in self._uncommitted)]:
            request.end(NotLeaderError("this replica lost leadership"))
        self._requests.clear()
        self._uncommitted.clear()
        self._catch_up_rounds.clear()
        self._due_since.clear()
        self.is_idle = False

    # Proposing

    def propose_next_change(self) -> bool:
        """Append the next configuration if that is safe now, and return whether one was appended.

        Only a ready leader may call this (invariant 2).
        """
        while self._uncommitted and self._uncommitted[0][0] <= self._journal.commit_index:
            self._uncommitted.pop(0)[1].end()
        # One change at a time (invariant 1; thesis, 4.1). If r1, r2 and r3 added r4 and r5 at once, r1, r4
        # and r5 would be a quorum of the new configuration, and r2 and r3 of the old one.
        if self._membership_log.index > self._journal.commit_index:
            return False
        current, self._address_book.has_wiped_peers = self._membership_log.newest, False
        self._seen_version = self._version()
        view = self._peer_view(current)
        proposed, request = self._next_requested_change(current, view)
        if proposed is None:
            proposed = next_membership(current, view)
            if proposed is None:
                self.is_idle = current.is_settled and not self._requests
            elif not has_quorum(
                proposed,
                self._responsive_since(view, self._due_since.setdefault(proposed, self._clock.now())),
            ):
                proposed = None
        if proposed is None:
            return False
        # Invariant 3. `replication.py` always counts the leader towards a quorum, so a leader outside its own
        # configuration could commit an entry that only a minority of the voters holds.
        if proposed.find(self._id) is None:
            self._start_leadership_transfer(request)
            return False
        index = self._journal.append(encode_membership_entry(proposed))
        self._due_since.clear()
        if request is not None:
            self._requests.popleft()
            self._uncommitted.append((index, request))
        logger.info("members_changing index=%d voters=%s", index, ",".join(proposed.voters))
        if request is None and len(proposed.expected) > len(current.expected):
            lost = proposed.expected[-1]
            self._rejoin_times.setdefault(lost.name, []).append(self._clock.now())
            logger.warning("folder_lost member=%s text=%r", lost.replaces, "it will rejoin as a new member")
        return True

    def _next_requested_change(
        self, current: Membership, view: PeerView
    ) -> tuple[Membership | None, _MembershipRequest | None]:
        """Return the configuration that the oldest request produces, with that request.

        Requests that are invalid or change nothing are completed and skipped. Returns (None, None) if the
        queue is empty or the oldest request must wait.
        """
        while self._requests:
            request = self._requests[0]
            try:
                proposed = request.change(current)
            except RequestImpossible as refusal:
                self._requests.popleft().end(refusal)
                continue
            responsive = self._responsive_since(view, request.requested_at)
            old = replaced_in_place(current, proposed)
            if old is not None and old.id in responsive:
                self._requests.popleft().end(RequestImpossible(_address_in_use_reason(old)))
                continue
            if old is not None and old.id in view.reachable:
                return None, None  # it may have just failed: wait for a response or a timeout
            # A configuration takes effect when appended. Without a reachable quorum it could never commit,
            # and no further change could undo it (invariant 4).
            quorum_loss = _quorum_loss_reason(current, proposed, responsive)
            deadline = request.requested_at + DOWN_AFTER_TIMEOUTS * self._timeout_s
            if quorum_loss and self._clock.now() < deadline:
                return None, None  # a new leader may not have heard from every voter yet
            if quorum_loss:
                self._requests.popleft().end(RequestImpossible(quorum_loss))
                continue
            if proposed != current:
                return proposed, request
            self._requests.popleft().end()
        return None, None

    def _responsive_since(self, view: PeerView, since: float) -> set[str]:
        """Return the reachable replicas that responded after `since`. The others may have just failed."""
        return {
            each
            for each in view.reachable
            if each == self._id or self._replication.last_response_at(each) > since
        }

    def _peer_view(self, current: Membership) -> PeerView:
        connected = [each for each in self._replication.connected if each in self._address_book.peer_contacts]
        since = self._clock.now() - DOWN_AFTER_TIMEOUTS * self._timeout_s
        return PeerView(
            reachable={
                self._id,
                *(
                    peer
                    for peer in self._replication.connected
                    if self._replication.last_response_at(peer) > since
                ),
            },
            caught_up={
                member.id
                for member in current.members
                if is_changing(member) and (member.id == self._id or self._is_caught_up(member.id))
            },
            connected={
                self._id: self._as_logged(self._own_contact),
                **{peer: self._as_logged(self._address_book.peer_contacts[peer]) for peer in connected},
            },
            wiped={
                peer: contact
                for peer, contact in self._address_book.wiped_peers.items()
                if peer not in self._replication.connected and self._can_rejoin_now(contact.name)
            },
        )

    def _as_logged(self, contact: Contact) -> Contact:
        # Older releases reject a configuration with an unknown field, so wait for the cluster version.
        return contact if self._version() >= FOLDERS_SINCE else replace(contact, folder="")

    def _can_rejoin_now(self, name: str) -> bool:
        """Whether healing is enabled and the backoff allows this replica another rejoin (invariant 6)."""
        now = self._clock.now()
        times = [at for at in self._rejoin_times.get(name, []) if now - at < _DAY_S]
        pause_s = self._heal_pause_s * 4 ** (len(times) - 1) if times else 0.0
        return (
            self._may_heal and len(times) < REJOINS_PER_DAY_MAX and (not times or now - times[-1] >= pause_s)
        )

    def _is_caught_up(self, peer: str) -> bool:
        """Whether a joiner finished its catch-up round within an election timeout (thesis, 4.2.1).

        A round replicates what the log held at its start, so rounds get shorter if the joiner is fast enough.
        Promoting it earlier could stall commits until it has caught up.
        """
        match = self._replication.match_index(peer)
        last = self._journal.last_index
        now = self._clock.now()
        goal, started_at = self._catch_up_rounds.setdefault(peer, (last, now))
        if match < goal or peer not in self._replication.connected:
            return False
        self._catch_up_rounds[peer] = (last, now)
        return now - started_at < self._timeout_s

    def _start_leadership_transfer(self, request: _MembershipRequest | None) -> None:
        """Transfer leadership, so that the next leader can remove this replica (invariant 3)."""
        if self._clock.now() >= self._transfer_at:
            self._transfer_at = self._clock.now() + TRANSFER_PAUSE_S
            self._spawn(self._transfer_leadership(request))

    async def _transfer_leadership(self, request: _MembershipRequest | None) -> None:
        try:
            transferred = await self._transfer()
        except NotLeaderError:
            return
        if not transferred and request is not None and request in self._requests:
            self._requests.remove(request)
            request.end(
                RequestImpossible("cannot remove the leader: no other voter could take over; try again later")
            )


def _address_in_use_reason(old: Member) -> str:
    """Explain why a running member cannot be replaced at its own address."""
    return (
        f"{old.name} is still running at {old.peer_address}; stop it before replacing it at the same address"
    )


def _quorum_loss_reason(current: Membership, proposed: Membership, responsive: Collection[str]) -> str:
    """Explain why the proposed voters would have no reachable quorum; "" if they have one or are
    unchanged.
    """
    if proposed.voters == current.voters or has_quorum(proposed, responsive):
        return ""
    silent = ", ".join(voter for voter in proposed.voters if voter not in responsive)
    return (
        f"this change would lose quorum: {len(proposed.voters)} voters would remain, and too few are "
        f"reachable (no response from {silent}); start or remove those replicas first"
    )
