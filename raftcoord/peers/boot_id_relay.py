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

ANNOUNCE_INTERVAL_S: Final = 1.0


class BootIdRelay:
    """One replica's part in it.

    Args:
        queue: puts a message into the outbox.
    """

    def __init__(
        self,
        own_id: str,
        boot_history: BootHistory,
        membership_log: MembershipLog,
        address_book: AddressBook,
        queue: Callable[[str, m.Body], int],
        clock: Clock,
    ) -> None:
        self._own_id = own_id
        self._boot_history = boot_history
        self._membership_log = membership_log
        self._address_book = address_book
        self._queue, self._clock = queue, clock
        self._announce_at = 0.0

    def __repr__(self) -> str:
        return f"<BootIdRelay of {self._own_id} confirmed={sorted(self._boot_history.confirmed_by)}>"

    def announce_boot_id(self, connected: Collection[str]) -> None:
        """Have others told of this start; once in a while, until enough of them have stored it."""
        now = self._clock.now()
        if now >= self._announce_at:
            self._announce_at = now + ANNOUNCE_INTERVAL_S
            identity, boot_ids = self._boot_history.identity, self._boot_history.boot_ids
            self._send_to(
                connected, {"type": m.BOOT_IDS, "id": self._own_id, "identity": identity, "starts": boot_ids}
            )

    def _send_to(self, peers: Collection[str], body: m.Body) -> None:
        for peer in sorted(self._address_book.relay_capable.intersection(peers)):
            self._queue(peer, body)

    def receive(self, peer: str, body: m.Body, connected: Collection[str]) -> None:
        """Handle one of these messages from a connected replica. Raises DataFolderError if the disk fails."""
        subject = body["id"]
        if body["type"] == m.BOOT_IDS:
            if subject == peer:
                self._send_to({*connected} - {peer}, body)
            elif subject not in connected and self._store_boot_id(subject, body["identity"], body["starts"]):
                stored = {
                    "type": m.BOOT_ID_STORED,
                    "id": subject,
                    "start": body["starts"][-1],
                    "by": self._own_id,
                }
                self._queue(peer, stored)
        elif subject != self._own_id:
            if body["by"] == peer:
                self._send_to({*connected}.intersection([subject]), body)
        elif body["start"] == self._boot_history.boot_id:
            self._boot_history.record_confirmation(body["by"])

    def _store_boot_id(self, subject: str, identity: str, boot_ids: list[str]) -> bool:
        """Store the newest start of a member, if its folder is no older copy."""
        member = self._membership_log.latest.find(subject)
        remembered = self._boot_history.last_boot_of(subject)
        if subject == self._own_id or member is None or member.identity != identity:
            return False
        if remembered and (remembered[0] != identity or remembered[1] not in boot_ids):
            return False
        self._boot_history.record_peer_boot(subject, identity, boot_ids[-1])
        return True
