"""The leader's side of changes of the members: what operators ask for, and what follows from it by itself.

`membership.py` decides what comes next. This module knows when it may, and who answers.

Invariants:
  1. One change at a time: the next one is logged only after the one before it is committed.
  2. No change before the leader has committed an entry of its own term. Else two majorities without a common
     member are possible (Ongaro's correction of 2015). The engine calls `proceed` on a ready leader only.
  3. A leader never logs its own removal: it hands over first, and the next leader does it.
  4. No change leaves fewer voters within reach than a majority. Only those count that have answered since it
     is wanted.
  5. Every request ends: with the change committed, with a reason, or with `NotLeaderError`.
  6. A replica that loses its folder again and again waits longer each time for the same leader, and in the
     end for an operator.
"""

from __future__ import annotations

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
DOWN_AFTER_TIMEOUTS: Final = 3  # a member is down that has been silent for so many election timeouts
TRANSFER_PAUSE_S: Final = 5.0  # after one that failed: meanwhile clients are served
REJOINS_PER_DAY_MAX: Final = 5  # times a day that a replica gets its place back by itself
_DAY_S: Final = 86_400.0


class _MembershipRequest(msgspec.Struct, frozen=True):
    """A change that an operator waits for."""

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
    """The changes that one replica makes while it leads.

    Args:
        own_id, own: this replica, and what it says of itself.
        timeout_s: the election timeout.
        version: returns that of the cluster.
        may_heal: let a replica that has lost its folder take its place again without an order.
        heal_pause_s: before it may do so for the second time; four times as long before each later one.
        transfer: lets another voter lead; returns whether that succeeded.
        spawn: runs a coroutine as a task of the engine.

    Attributes:
        is_idle: whether `proceed` would do nothing now, and need not be called.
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
        self._membership_log, self._journal, self._replication = membership_log, journal, replication
        self._address_book, self._clock, self._timeout_s = address_book, clock, timeout_s
        self._transfer, self._spawn = transfer, spawn
        self._version, self._may_heal, self._heal_pause_s = version, may_heal, heal_pause_s
        self._rejoin_times: dict[str, list[float]] = {}  # by name; while this replica led
        self._requests: deque[_MembershipRequest] = deque()
        self._uncommitted: list[tuple[int, _MembershipRequest]] = []  # with the index of their entry
        self._catch_up_rounds: dict[str, tuple[int, float]] = {}  # how far a newcomer must get, since when
        self._due_since: dict[Membership, float] = {}  # since when a step that follows by itself is due
        self._transfer_at = 0.0
        self.is_idle, self._seen_version = False, 0

    def __repr__(self) -> str:
        return f"<MemberChanges requests={len(self._requests)} logged={len(self._uncommitted)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no change is asked for or under way."""
        return not (self._requests or self._uncommitted)

    async def request(self, change: MembershipChange) -> None:
        """Return when a change is committed.

        Raises:
            NotLeaderError: the leadership was lost; the change may still take effect.
            RequestImpossible: it would do harm, or cannot be done; nothing was changed.
        """
        if len(self._requests) >= REQUESTS_MAX:
            raise RequestImpossible(f"{REQUESTS_MAX} changes of members wait already; try again later")
        request = _MembershipRequest(change, asyncio.get_running_loop().create_future(), self._clock.now())
        self._requests.append(request)
        self.is_idle = False
        await request.done

    def poll(self) -> None:
        """See whether a replica has lost its folder, or a newer version lets the log say more."""
        if self._address_book.has_wiped_peers or self._seen_version != self._version():
            self.is_idle = False

    def on_peer_up(self) -> None:
        """A replica has connected: it may be expected, or be at another address than before."""
        self.is_idle = False

    def end_leadership(self) -> None:
        """This replica does not lead any more; the next leader goes on with what is in the log."""
        for request in [*self._requests, *(request for _, request in self._uncommitted)]:
            request.end(NotLeaderError("this replica has lost the leadership"))
        self._requests.clear()
        self._uncommitted.clear()
        self._catch_up_rounds.clear()
        self._due_since.clear()
        self.is_idle = False

    # The next change.

    def propose_next_change(self) -> bool:
        """As a ready leader, log the next change if its time has come. Return whether one was logged."""
        while self._uncommitted and self._uncommitted[0][0] <= self._journal.commit_index:
            self._uncommitted.pop(0)[1].end()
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
            logger.warning("folder_lost member=%s text=%r", lost.replaces, "a new replica takes its place")
        return True

    def _next_requested_change(
        self, current: Membership, view: PeerView
    ) -> tuple[Membership | None, _MembershipRequest | None]:
        """Return what the first request makes of the members; end those that are done or impossible."""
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
                return None, None  # it may just have failed
            quorum_loss = _quorum_loss_reason(current, proposed, responsive)
            deadline = request.requested_at + DOWN_AFTER_TIMEOUTS * self._timeout_s
            if quorum_loss and self._clock.now() < deadline:
                return None, None  # this replica may lead since a moment only, and not have met all others
            if quorum_loss:
                self._requests.popleft().end(RequestImpossible(quorum_loss))
                continue
            if proposed != current:
                return proposed, request
            self._requests.popleft().end()
        return None, None

    def _responsive_since(self, view: PeerView, since: float) -> set[str]:
        """Return who has answered since a change is wanted: one may just have failed."""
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
        return contact if self._version() >= FOLDERS_SINCE else replace(contact, folder="")

    def _can_rejoin_now(self, name: str) -> bool:
        """Whether a replica has not lost its folder too often (invariant 6)."""
        now = self._clock.now()
        times = [at for at in self._rejoin_times.get(name, []) if now - at < _DAY_S]
        pause_s = self._heal_pause_s * 4 ** (len(times) - 1) if times else 0.0
        return (
            self._may_heal and len(times) < REJOINS_PER_DAY_MAX and (not times or now - times[-1] >= pause_s)
        )

    def _is_caught_up(self, peer: str) -> bool:
        """Whether a newcomer took less than an election timeout for what the log had when it began.

        Each round is shorter than the one before it, if the newcomer is fast enough at all.
        """
        match, last, now = self._replication.match_index(peer), self._journal.last_index, self._clock.now()
        goal, started_at = self._catch_up_rounds.setdefault(peer, (last, now))
        if match < goal or peer not in self._replication.connected:
            return False
        self._catch_up_rounds[peer] = (last, now)
        return now - started_at < self._timeout_s

    def _start_leadership_transfer(self, request: _MembershipRequest | None) -> None:
        """The next change removes this replica: let another one lead, which will make it."""
        if self._clock.now() >= self._transfer_at:
            self._transfer_at = self._clock.now() + TRANSFER_PAUSE_S
            self._spawn(self._transfer_leadership(request))

    async def _transfer_leadership(self, request: _MembershipRequest | None) -> None:
        try:
            has_ended = await self._transfer()
        except NotLeaderError:
            return
        if not has_ended and request is not None and request in self._requests:
            self._requests.remove(request)
            request.end(
                RequestImpossible("this replica leads, and no other voter could take over; try again later")
            )


def _address_in_use_reason(old: Member) -> str:
    """Return why an order is refused that no replica would ever follow: the address is in use."""
    return (
        f"{old.name} runs at {old.peer_address}, and has its place there; "
        "if a new replica is to take it, stop this one first"
    )


def _quorum_loss_reason(current: Membership, proposed: Membership, responsive: Collection[str]) -> str:
    """Return why a change of the voters would leave too few of them within reach; "" if it would not."""
    if proposed.voters == current.voters or has_quorum(proposed, responsive):
        return ""
    silent = ", ".join(voter for voter in proposed.voters if voter not in responsive)
    return (
        f"after that, {len(proposed.voters)} voters would remain, and too few of them answer "
        f"({silent} does not): the cluster would stop; start those replicas first, or remove them"
    )
