"""Lets members store the start of a replica that they cannot connect with: others pass it on.

A replica takes part only once a majority has stored the number of its start (`storage/boot_history.py`). With five voters,
two of them down and one link broken, it reaches only one other. That one passes the numbers of all its starts
on to the third, and the answer back:

    replica -> each connected member     starts: all that its folder has lived through
      member -> others                     the same
      other  -> member                     start_stored
    member -> replica                    the same

Invariants:
  1. As in a handshake, a member stores a start durably before it says so, and only if the folder has lived
     through the start that it remembers.
  2. Only what a replica says of its own folder is passed on, and only once. Who is connected needs no others.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from raftcoord.members.address_book import AddressBook
from raftcoord.members.membership_log import MembershipLog
from raftcoord.peers import messages as m
from raftcoord.runtime import Clock
from raftcoord.storage.boot_history import BootHistory

ASK_EVERY_S: Final = 1.0


class BootIdRelay:
    """One replica's part in it.

    Args:
        queue: puts a message into the outbox.
    """

    def __init__(
        self,
        own_id: str,
        lives: BootHistory,
        membership_log: MembershipLog,
        contacts: AddressBook,
        queue: Callable[[str, m.Body], int],
        clock: Clock,
    ) -> None:
        self._own_id = own_id
        self._lives = lives
        self._membership_log = membership_log
        self._contacts = contacts
        self._queue, self._clock = queue, clock
        self._ask_at = 0.0

    def __repr__(self) -> str:
        return f"<Witnesses of {self._own_id} confirmed={sorted(self._lives.confirmed)}>"

    def ask(self, connected: Collection[str]) -> None:
        """Have others told of this start; once in a while, until enough of them have stored it."""
        now = self._clock.now()
        if now >= self._ask_at:
            self._ask_at = now + ASK_EVERY_S
            identity, starts = self._lives.identity, self._lives.starts
            self._tell(
                connected, {"type": m.STARTS, "id": self._own_id, "identity": identity, "starts": starts}
            )

    def _tell(self, peers: Collection[str], body: m.Body) -> None:
        for peer in sorted(self._contacts.witnesses.intersection(peers)):
            self._queue(peer, body)

    def receive(self, peer: str, body: m.Body, connected: Collection[str]) -> None:
        """Handle one of these messages from a connected replica. Raises DataFolderError if the disk fails."""
        subject = body["id"]
        if body["type"] == m.STARTS:
            if subject == peer:
                self._tell({*connected} - {peer}, body)
            elif subject not in connected and self._stores(subject, body["identity"], body["starts"]):
                stored = {
                    "type": m.START_STORED,
                    "id": subject,
                    "start": body["starts"][-1],
                    "by": self._own_id,
                }
                self._queue(peer, stored)
        elif subject != self._own_id:
            if body["by"] == peer:
                self._tell({*connected}.intersection([subject]), body)
        elif body["start"] == self._lives.start:
            self._lives.stored_by(body["by"])

    def _stores(self, subject: str, identity: str, starts: list[str]) -> bool:
        """Store the newest start of a member, if its folder is no older copy."""
        member = self._membership_log.latest.find(subject)
        remembered = self._lives.remembered_of(subject)
        if subject == self._own_id or member is None or member.identity != identity:
            return False
        if remembered and (remembered[0] != identity or remembered[1] not in starts):
            return False
        self._lives.meet(subject, identity, starts[-1])
        return True
