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
from raftcoord.members.membership import Member, has_quorum
from raftcoord.peers import messages as m
from raftcoord.peers.boot_id_relay import BootIdRelay
from raftcoord.peers.transport import ANY_PEER, PeerTransport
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
        address_book: AddressBook,
        transport: PeerTransport,
        outbox: Outbox,
        elections: Elections,
        replication: Replication,
        clock: Clock,
    ) -> None:
        self._id, self._journal = recovered.directory.id, recovered.journal
        self._bootstrap = recovered.bootstrap
        self._admission = recovered.admission
        self._boot_history = recovered.boot_history
        self._membership_log = recovered.membership_log
        self.address_book, self._transport, self._outbox = address_book, transport, outbox
        self._elections, self._replication = elections, replication
        self._notified_index = -1  # the newest membership whose removals were told
        self.boot_id_relay = BootIdRelay(
            self._id, self._boot_history, self._membership_log, address_book, outbox.put, clock
        )
        self.handlers: dict[str, m.Handler] = {
            m.ADDRESSES: lambda peer, envelope, body: address_book.add_hints(body["addresses"]),
            m.BOOTSTRAPPED: lambda peer, envelope, body: self._bootstrap.on_peer_bootstrapped(
                peer, body["members"]
            ),
            m.BOOT_IDS: self._on_boot_id_message,
            m.BOOT_ID_STORED: self._on_boot_id_message,
            m.REMOVED: self._on_removed,
            m.ROLLED_BACK: self._on_rolled_back,
        }

    def __repr__(self) -> str:
        return f"<Configuration {self._elections.is_active} in {self._membership_log!r}>"

    # Who the members are.

    def start(self) -> None:
        """Go by the members that the disk knows, and take part if that needs nobody else."""
        self.apply_configuration()
        self.notify_removed()
        self.maybe_activate()

    def tick(self) -> None:
        """Do what new addresses, starts that others have stored, and commits allow."""
        if self.address_book.has_new_addresses:
            self.update_dial_targets()
        if not self._elections.is_active:
            self.maybe_activate()
        if self._notified_index < self._membership_log.index <= self._journal.commit_index:
            self._notified_index = self._membership_log.index
            self.notify_removed()

    def on_log_changed(self) -> None:
        """The log has changed. It may say that others are members (invariant 1)."""
        if self._membership_log.refresh():
            self.apply_configuration()

    def apply_configuration(self) -> None:
        """Have every part go by the members that are in force now."""
        self._membership_log.publish_latest()
        membership = self._membership_log.latest
        voters = [voter for voter in membership.voters if voter != self._id]
        others = [member.id for member in membership.members if member.id != self._id]
        learners = [other for other in others if other not in voters]
        self._elections.set_voters(membership.voters)
        self._replication.set_members(voters=voters, learners=learners)
        self.update_dial_targets()
        # If this log is still empty, it has the founders only, who may all have gone.
        known = self.address_book.member_addresses(membership)
        for newcomer in sorted(self._replication.connected - {*others}) if known else ():
            # It may know replicas only that have gone meanwhile, and would wait for them for ever.
            self._outbox.put(newcomer, {"type": m.ADDRESSES, "addresses": known})

    def on_snapshot_installed(self, meta: SnapshotMeta) -> None:
        """A snapshot from the leader has replaced the log, and with it the members."""
        self._membership_log.on_snapshot_installed(meta.index, meta.members)
        self.apply_configuration()
        self.notify_removed()

    def notify_removed(self) -> None:
        """Tell replicas that they were removed (invariant 3)."""
        self._membership_log.publish_committed()
        for former in self._membership_log.committed.removed:
            if former.id in self._replication.connected:
                self._outbox.put(former.id, {"type": m.REMOVED})

    def other_voters(self, name: str | None) -> list[str]:
        """Return the ids of the other voters, or that of the one with this name.

        Raises:
            ValueError: there is no other voter with this name.
        """
        others = [
            member.id
            for member in self._membership_log.latest.members
            if name in (None, member.name, member.id) and member.id in self._elections.other_voters
        ]
        if name is not None and not others:
            raise ValueError(f"{name!r} is not another member with a vote")
        return others

    # Where they are.

    def update_dial_targets(self) -> None:
        """Be connected with all other members, at the addresses that are known now."""
        self.address_book.has_new_addresses = False
        self._transport.set_peers(self.address_book.dial_targets(self._id, self._membership_log.latest))

    def on_peer_up(self, peer: str) -> None:
        """A replica has connected: it may be the last one that was missing, or have moved.

        If it was removed while it connected, our profile did not say so yet.
        """
        contact = self.address_book.peer_contacts.get(peer)
        if contact is not None:
            self._bootstrap.learn_identity(
                peer, contact.identity, {}
            )  # again: an older link may have ended since
        self.update_dial_targets()
        self._broadcast_address(peer)
        self.notify_removed()
        self.maybe_activate()

    def _broadcast_address(self, peer: str) -> None:
        """Tell others where a member is that has moved: they may have no leader to tell them."""
        member, contact = self._membership_log.latest.find(peer), self.address_book.peer_contacts.get(peer)
        if member is None or contact is None or member.peer_address in ("", contact.peer_address):
            return
        for other in sorted(self._replication.connected - {peer}):
            self._outbox.put(other, {"type": m.ADDRESSES, "addresses": {peer: contact.peer_address}})

    def client_addresses(self, own: str) -> tuple[str, ...]:
        """Return where members listen for clients."""
        addresses = {
            own
            if member.id == self._id
            else self.address_book.client_address_of(member.id, member.client_address)
            for member in self._membership_log.latest.members
        }
        return tuple(sorted(addresses - {""}))

    # Taking part.

    def maybe_activate(self) -> None:
        """Take part from now on if this replica may (invariant 2)."""
        self._bootstrap.maybe_bootstrap()
        if self._elections.is_active or not self._bootstrap.is_bootstrapped:
            return
        if not self._bootstrap.is_announced:
            self._announce_bootstrap()
        membership = self._membership_log.latest
        is_member = membership.find(self._id) is not None
        voters = membership.voters if is_member else [*self.address_book.dial_targets(self._id, membership)]
        # This log may be old, and most of its voters replaced: then those count of whom a member tells.
        # The same holds for a newcomer: it seeks learners, too, and these must not keep it out if down.
        is_new = not (is_member or self._boot_history.was_bootstrapped)
        reported_views = [
            view for view in self.address_book.voter_views.values() if self._id in view or (is_new and view)
        ]
        if any(self._boot_history.can_activate(self._id, each) for each in (voters, *reported_views)):
            self._elections.activate()
        else:
            self.boot_id_relay.announce_boot_id(self._replication.connected)

    def _announce_bootstrap(self) -> None:
        """The cluster has formed, or was found: tell all who are connected."""
        self._bootstrap.is_announced = True
        self._membership_log.set_initial_members(self._bootstrap.initial_members)
        self.apply_configuration()
        for peer in sorted(self._replication.connected):
            self._outbox.put(
                peer, {"type": m.BOOTSTRAPPED, "members": dict(self._bootstrap.stored_identities)}
            )

    def _on_boot_id_message(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        self.boot_id_relay.receive(peer, body, self._replication.connected)

    def _on_removed(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        self._admission.apply_policy(Condition.REMOVED)

    def _on_rolled_back(self, peer: str, envelope: m.Envelope, body: m.Body) -> None:
        damaged = Condition.CATCHING_UP.when(self._elections.was_repaired)
        self._admission.apply_policy(Condition.ROLLED_BACK | damaged, self.address_book.own_address)
        self._outbox.put(peer, {"type": m.LOG_REPAIRED})

    # For people.

    def peer_statuses(self, *, is_leader: bool) -> tuple[PeerStatus, ...]:
        """Return what this replica knows of the other members."""
        return tuple(
            self._status_of(member, is_leader=is_leader)
            for member in self._membership_log.latest.members
            if member.id != self._id
        )

    def _status_of(self, member: Member, *, is_leader: bool) -> PeerStatus:
        addresses = self.address_book.addresses_of(member.id, member.name, member.peer_address)
        return PeerStatus(
            id=member.id,
            name=member.name,
            standing=member.standing,
            address=addresses[0] if addresses else "",
            client_address=self.address_book.client_address_of(member.id, member.client_address),
            connected=member.id in self._replication.connected,
            match_index=self._replication.match_index(member.id) if is_leader else None,
            problem=self._transport.last_error(member.id),
        )

    def waiting_for(self, *, has_leader: bool) -> list[str]:
        """Say what a replica waits for that does not take part, or has lost the others."""
        bootstrap = self._bootstrap
        if bootstrap.is_bootstrapped:
            if not self._elections.is_active:
                return self._describe_unconfirmed()
            return [] if has_leader else self._describe_quorum_loss()
        if bootstrap.rejoin_advice:
            return [bootstrap.rejoin_advice]
        if bootstrap.joins:
            return [f"a cluster to join: {self._disconnect_reason(ANY_PEER)}"]
        if wait_s := bootstrap.objection_remaining_s:
            return [f"members of an older cluster; if none objects within {ceil(wait_s)} s, a new one begins"]
        missing = []
        for name in bootstrap.missing_members:
            addresses = ", ".join(self.address_book.addresses_of(name, name)) or "no address"
            problem = self._transport.last_error(name) or "it has not connected yet"
            missing.append(f"{name} ({addresses}): {problem}")
        return missing

    def _disconnect_reason(self, peer: str) -> str:
        return self._transport.last_error(peer) or "connecting"

    def _describe_unconfirmed(self) -> list[str]:
        """Say which members have not accepted this start of the replica yet, and why."""
        accepted = (self._id, *self._boot_history.confirmed_by)
        peers = [member.id for member in self._membership_log.latest.members if member.id not in accepted]
        problems = [f"{peer}: {self._disconnect_reason(peer)}" for peer in peers]
        return [f"a majority of the members to accept this folder; {'; '.join(problems)}"]

    def _describe_quorum_loss(self) -> list[str]:
        """Say which voters are not connected, and why, if no majority of them is."""
        membership, connected = self._membership_log.latest, {self._id, *self._replication.connected}
        if has_quorum(membership, connected):
            return []
        absent = [member for member in membership.members if member.id in {*membership.voters} - connected]
        problems = [f"{peer.name}: {self._disconnect_reason(peer.id)}" for peer in absent]
        return [f"a majority of the voters; {'; '.join(problems)}"]
