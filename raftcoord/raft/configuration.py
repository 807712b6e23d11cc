"""With whom a replica keeps its log: it goes by the members in that log, and takes part as soon as it may.

Invariants:
  1. When the log names other members, every part goes by that at once: who counts, who gets the log, and with
     whom to be connected.
  2. A replica votes, acknowledges and campaigns only once its cluster has formed, and a majority knows this
     start of it (`storage/boot_history.py`).
  3. Whoever was removed is told so, but only once that is committed (`membership_log.py`, invariant 3).
"""

from __future__ import annotations

from math import ceil

from raftcoord.members.address_book import AddressBook
from raftcoord.members.membership import Member, has_majority
from raftcoord.peers import messages as m
from raftcoord.peers.boot_id_relay import BootIdRelay
from raftcoord.peers.transport import ANYONE, PeerTransport
from raftcoord.raft.elections import Elections
from raftcoord.raft.interface import PeerStatus
from raftcoord.raft.outbox import Outbox
from raftcoord.raft.replication import Replication
from raftcoord.raft.startup import RecoveredState
from raftcoord.runtime import Clock
from raftcoord.storage.eligibility import Condition
from raftcoord.storage.snapshot.store import SnapshotMeta


class Configuration:
    """One replica's part in its cluster. `begin` is called once, before anything else.

    Attributes:
        contacts: where replicas may be found.
        witnesses: let members store this start that are not connected.
        handlers: for messages about members, by type.
    """

    def __init__(
        self,
        recovered: RecoveredState,
        contacts: AddressBook,
        transport: PeerTransport,
        outbox: Outbox,
        elections: Elections,
        replication: Replication,
        clock: Clock,
    ) -> None:
        self._id, self._journal = recovered.folder.id, recovered.journal
        self._bootstrap = recovered.bootstrap
        self._admission = recovered.admission
        self._lives = recovered.lives
        self._in_force = recovered.in_force
        self.contacts, self._transport, self._outbox = contacts, transport, outbox
        self._elections, self._replication = elections, replication
        self._told_index = -1  # the newest membership whose removals were told
        self.witnesses = BootIdRelay(self._id, self._lives, self._in_force, contacts, outbox.put, clock)
        self.handlers: dict[str, m.Handler] = {
            m.ADDRESSES: lambda peer, envelope, body: contacts.hear_of_others(body["addresses"]),
            m.FORMED: lambda peer, envelope, body: self._bootstrap.hear_formed(peer, body["members"]),
            m.STARTS: self._on_start,
            m.START_STORED: self._on_start,
            m.REMOVED: self._on_removed,
            m.OLDER: self._on_older,
        }

    def __repr__(self) -> str:
        return f"<Participation {self._elections.takes_part} in {self._in_force!r}>"

    # Who the members are.

    def begin(self) -> None:
        """Go by the members that the disk knows, and take part if that needs nobody else."""
        self.follow_members()
        self.tell_removed()
        self.take_part()

    def tick(self) -> None:
        """Do what new addresses, starts that others have stored, and commits allow."""
        if self.contacts.has_news:
            self.seek_peers()
        if not self._elections.takes_part:
            self.take_part()
        if self._told_index < self._in_force.index <= self._journal.commit_index:
            self._told_index = self._in_force.index
            self.tell_removed()

    def follow_log(self) -> None:
        """The log has changed. It may say that others are members (invariant 1)."""
        if self._in_force.refresh():
            self.follow_members()

    def follow_members(self) -> None:
        """Have every part go by the members that are in force now."""
        self._in_force.publish_latest()
        membership = self._in_force.latest
        voters = [voter for voter in membership.voters if voter != self._id]
        others = [member.id for member in membership.members if member.id != self._id]
        learners = [other for other in others if other not in voters]
        self._elections.set_voters(membership.voters)
        self._replication.set_members(voters=voters, learners=learners)
        self.seek_peers()
        # If this log is still empty, it has the founders only, who may all have gone.
        known = self.contacts.known(membership)
        for newcomer in sorted(self._replication.connected - {*others}) if known else ():
            # It may know replicas only that have gone meanwhile, and would wait for them for ever.
            self._outbox.put(newcomer, {"type": m.ADDRESSES, "addresses": known})

    def snapshot_installed(self, meta: SnapshotMeta) -> None:
        """A snapshot from the leader has replaced the log, and with it the members."""
        self._in_force.snapshot_installed(meta.index, meta.members)
        self.follow_members()
        self.tell_removed()

    def tell_removed(self) -> None:
        """Tell replicas that they were removed (invariant 3)."""
        self._in_force.publish_committed()
        for former in self._in_force.committed.removed:
            if former.id in self._replication.connected:
                self._outbox.put(former.id, {"type": m.REMOVED})

    def other_voters(self, name: str | None) -> list[str]:
        """Return the ids of the other voters, or that of the one with this name.

        Raises:
            ValueError: there is no other voter with this name.
        """
        others = [
            member.id
            for member in self._in_force.latest.members
            if name in (None, member.name, member.id) and member.id in self._elections.others
        ]
        if name is not None and not others:
            raise ValueError(f"{name!r} is not another member with a vote")
        return others

    # Where they are.

    def seek_peers(self) -> None:
        """Be connected with all other members, at the addresses that are known now."""
        self.contacts.has_news = False
        self._transport.seek(self.contacts.to_seek(self._id, self._in_force.latest))

    def greet(self, peer: str) -> None:
        """A replica has connected: it may be the last one that was missing, or have moved.

        If it was removed while it connected, our profile did not say so yet.
        """
        contact = self.contacts.introduced.get(peer)
        if contact is not None:
            self._bootstrap.learn(peer, contact.identity, {})  # again: an older link may have ended since
        self.seek_peers()
        self._tell_address(peer)
        self.tell_removed()
        self.take_part()

    def _tell_address(self, peer: str) -> None:
        """Tell others where a member is that has moved: they may have no leader to tell them."""
        member, contact = self._in_force.latest.find(peer), self.contacts.introduced.get(peer)
        if member is None or contact is None or member.peer_address in ("", contact.peer_address):
            return
        for other in sorted(self._replication.connected - {peer}):
            self._outbox.put(other, {"type": m.ADDRESSES, "addresses": {peer: contact.peer_address}})

    def client_addresses(self, own: str) -> tuple[str, ...]:
        """Return where members listen for clients."""
        addresses = {
            own
            if member.id == self._id
            else self.contacts.client_address_of(member.id, member.client_address)
            for member in self._in_force.latest.members
        }
        return tuple(sorted(addresses - {""}))

    # Taking part.

    def take_part(self) -> None:
        """Take part from now on if this replica may (invariant 2)."""
        self._bootstrap.form_when_complete()
        if self._elections.takes_part or not self._bootstrap.is_formed:
            return
        if not self._bootstrap.is_announced:
            self._announce()
        membership = self._in_force.latest
        is_member = membership.find(self._id) is not None
        voters = membership.voters if is_member else [*self.contacts.to_seek(self._id, membership)]
        # This log may be old, and most of its voters replaced: then those count of whom a member tells.
        # The same holds for a newcomer: it seeks learners, too, and these must not keep it out if down.
        is_new = not (is_member or self._lives.has_taken_part)
        told = [view for view in self.contacts.views.values() if self._id in view or (is_new and view)]
        if any(self._lives.may_take_part(self._id, each) for each in (voters, *told)):
            self._elections.begin()
        else:
            self.witnesses.ask(self._replication.connected)

    def _announce(self) -> None:
        """The cluster has formed, or was found: tell all who are connected."""
        self._bootstrap.is_announced = True
        self._in_force.found(self._bootstrap.founders)
        self.follow_members()
        for peer in sorted(self._replication.connected):
            self._outbox.put(peer, {"type": m.FORMED, "members": dict(self._bootstrap.recorded)})

    def _on_start(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        self.witnesses.receive(peer, body, self._replication.connected)

    def _on_removed(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        self._admission.apply_policy(Condition.REMOVED)

    def _on_older(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        damaged = Condition.CATCHES_UP.when(self._elections.was_damaged)
        self._admission.apply_policy(Condition.OLDER | damaged, self.contacts.own_address)
        self._outbox.put(peer, {"type": m.DAMAGED})

    # For people.

    def peers(self, *, leads: bool) -> tuple[PeerStatus, ...]:
        """Return what this replica knows of the other members."""
        return tuple(
            self._status_of(member, leads=leads)
            for member in self._in_force.latest.members
            if member.id != self._id
        )

    def _status_of(self, member: Member, *, leads: bool) -> PeerStatus:
        addresses = self.contacts.addresses_of(member.id, member.name, member.peer_address)
        return PeerStatus(
            id=member.id,
            name=member.name,
            standing=member.standing,
            address=addresses[0] if addresses else "",
            client_address=self.contacts.client_address_of(member.id, member.client_address),
            connected=member.id in self._replication.connected,
            match_index=self._replication.match_index(member.id) if leads else None,
            problem=self._transport.last_problem(member.id),
        )

    def missing(self, *, has_leader: bool) -> list[str]:
        """Say what a replica waits for that does not take part, or has lost the others."""
        bootstrap = self._bootstrap
        if bootstrap.is_formed:
            if not self._elections.takes_part:
                return self._strangers()
            return [] if has_leader else self._lost()
        if bootstrap.lost_place:
            return [bootstrap.lost_place]
        if bootstrap.joins:
            return [f"a cluster to join: {self._why_absent(ANYONE)}"]
        if wait_s := bootstrap.objections_s:
            return [f"members of an older cluster; if none objects within {ceil(wait_s)} s, a new one begins"]
        missing = []
        for name in bootstrap.missing:
            addresses = ", ".join(self.contacts.addresses_of(name, name)) or "no address"
            problem = self._transport.last_problem(name) or "it has not connected yet"
            missing.append(f"{name} ({addresses}): {problem}")
        return missing

    def _why_absent(self, peer: str) -> str:
        return self._transport.last_problem(peer) or "connecting"

    def _strangers(self) -> list[str]:
        """Say which members have not accepted this start of the replica yet, and why."""
        accepted = (self._id, *self._lives.confirmed)
        peers = [member.id for member in self._in_force.latest.members if member.id not in accepted]
        problems = [f"{peer}: {self._why_absent(peer)}" for peer in peers]
        return [f"a majority of the members to accept this folder; {'; '.join(problems)}"]

    def _lost(self) -> list[str]:
        """Say which voters are not connected, and why, if no majority of them is."""
        membership, connected = self._in_force.latest, {self._id, *self._replication.connected}
        if has_majority(membership, connected):
            return []
        absent = [member for member in membership.members if member.id in {*membership.voters} - connected]
        problems = [f"{peer.name}: {self._why_absent(peer.id)}" for peer in absent]
        return [f"a majority of the voters; {'; '.join(problems)}"]
