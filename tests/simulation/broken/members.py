"""Planted bugs in quorums, membership changes, rollback detection and split-brain protection."""

from collections.abc import Iterator
from typing import Any

from raftcoord.machine import Machine
from raftcoord.members import membership
from raftcoord.members.admission import Admission
from raftcoord.members.bootstrap import Bootstrap
from raftcoord.members.membership import Membership
from raftcoord.members.membership_log import MembershipLog
from raftcoord.peers import messages as m
from raftcoord.peers.boot_id_relay import BootIdRelay
from raftcoord.peers.handshake import Handshake
from raftcoord.peers.transport import PeerTransport
from raftcoord.raft.configuration import Configuration
from raftcoord.raft.engine import RaftEngine
from raftcoord.raft.leadership import Leadership
from raftcoord.raft.replication import Replication
from raftcoord.server.admin import members as member_requests
from raftcoord.storage.boot_history import BootHistory
from raftcoord.storage.data_directory import DataDirectory
from raftcoord.storage.snapshot.store import SnapshotStore
from tests.simulation.broken.registry import Unsynced, patched, variant


@variant
def learners_counted_for_commits() -> Iterator[None]:
    """The leader counts learners towards the commit quorum."""
    commit = Replication.advance_commit_index

    def broken(self: Any) -> None:
        journal = self._journal
        held = sum(progress.match_index == journal.last_index for progress in self._progress.values())
        if 2 * (held + 1) > len(self._voters) + 1 and journal.last_term == self._core.term:
            journal.commit_index = journal.last_index
        commit(self)

    with patched(Replication, advance_commit_index=broken):
        yield


@variant
def predecessor_members_not_evicted() -> Iterator[None]:
    """A restored cluster does not evict members of its predecessor when they come back."""
    with patched(Handshake, should_evict=lambda self, hello: False):
        yield


@variant
def restart_without_roll_call() -> Iterator[None]:
    """A restarted replica becomes active as soon as it reaches a quorum."""
    with patched(PeerTransport, poll_roll_call=lambda self, silence_s: True):
        yield


@variant
def restore_counts_no_rivals() -> Iterator[None]:
    """A restored replica ignores running replicas that its data does not list."""
    record = Admission.record_if_rival

    def broken(self: Admission, hello: Any, own_address: str, *, has_dialled: bool) -> None:
        if self.is_from_known_cluster(hello):
            record(self, hello, own_address, has_dialled=has_dialled)

    with patched(Admission, record_if_rival=broken):
        yield


@variant
def earlier_restore_not_evicted() -> Iterator[None]:
    """A restored cluster does not recognize the members of an earlier restore of the same backup."""
    with patched(Machine, lineage=property(lambda self: ("", 0))):
        yield


@variant
def learners_counted_for_votes() -> Iterator[None]:
    """A candidate also asks learners, and counts their votes."""
    apply_configuration = Configuration.apply_configuration

    def broken(self: Any) -> None:
        apply_configuration(self)
        if self._elections.is_voter:
            self._elections.set_voters([member.id for member in self._membership_log.latest.members])

    with patched(Configuration, apply_configuration=broken):
        yield


@variant
def learners_counted_for_reads() -> Iterator[None]:
    """Responses from learners confirm the leader's reads."""

    def broken(self: Any, number: int) -> bool:
        count = 1 + sum(progress.acked_number >= number for progress in self._progress.values())
        return bool(2 * count > len(self._voters) + 1)

    with patched(Replication, quorum_acked=broken):
        yield


@variant
def learners_refuse_their_vote() -> Iterator[None]:
    """A replica that is not a voter in its own log ignores candidates, whose logs may say it is."""
    receive = RaftEngine._receive

    def broken(engine: Any, peer: str, message: Any) -> None:
        if engine._elections.is_voter or m.type_of(message) not in (m.PRE_VOTE, m.VOTE_REQUEST):
            receive(engine, peer, message)
        else:
            engine._request_tick()

    with patched(RaftEngine, _receive=broken):
        yield


@variant
def unknown_candidates_ignored() -> Iterator[None]:
    """A replica ignores peers that are not members in its own log."""
    receive = RaftEngine._receive

    def broken(engine: Any, peer: str, message: Any) -> None:
        if engine._recovered.membership_log.latest.find(peer) is not None:
            receive(engine, peer, message)
        else:
            engine._request_tick()

    with patched(RaftEngine, _receive=broken):
        yield


@variant
def change_before_own_entry() -> Iterator[None]:
    """The leader changes the membership before it has committed an entry of its own term."""
    proceed = Leadership.replicate

    def broken(leadership: Any) -> bool:
        changes = leadership.member_changes
        if not leadership.ready_term and leadership.transfer is None:
            kept, changes._membership_log.index = changes._membership_log.index, 0
            has_changed = changes.propose_next_change()
            changes._membership_log.index = kept
            if has_changed:
                leadership._configuration.on_log_changed()
        return proceed(leadership)

    with patched(Leadership, replicate=broken):
        yield


@variant
def membership_applied_on_commit() -> Iterator[None]:
    """A replica uses the committed configuration instead of the latest one in its log."""
    apply_configuration, tick = Configuration.apply_configuration, RaftEngine._tick

    def broken(self: Any) -> None:
        membership_log, newest = self._membership_log, self._membership_log.newest
        membership_log.newest = membership_log.at(max(self._journal.commit_index, membership_log._base_index))
        apply_configuration(self)
        membership_log.newest = newest

    def broken_tick(engine: Any) -> None:
        tick(engine)
        engine._configuration.apply_configuration()

    with patched(Configuration, apply_configuration=broken), patched(RaftEngine, _tick=broken_tick):
        yield


@variant
def truncated_membership_stays_in_effect() -> Iterator[None]:
    """A configuration stays in effect after a later leader has truncated its entry."""
    refresh = MembershipLog.refresh

    def broken(self: Any) -> bool:
        entries = self._journal.membership_entries
        is_cut = self._last_seen_entry is not None and (
            not entries or entries[-1][0] < self._last_seen_entry[0]
        )
        return False if is_cut and self._last_seen_entry[0] > self._base_index else refresh(self)

    with patched(MembershipLog, refresh=broken):
        yield


@variant
def installed_membership_not_in_snapshots() -> Iterator[None]:
    """A replica that learned the membership from the leader's snapshot omits it from its own snapshots."""
    install = MembershipLog.on_snapshot_installed

    def broken(self: Any, index: int, stored: bytes) -> None:
        was_initial = self._is_initial
        install(self, index, stored)
        self._is_initial = was_initial

    with patched(MembershipLog, on_snapshot_installed=broken):
        yield


@variant
def snapshots_without_members() -> Iterator[None]:
    """Snapshots hold the state machine but not the membership."""
    write = SnapshotStore.write

    async def broken(
        store: Any, index: int, term: int, slices: Any, members: bytes = b"", **options: Any
    ) -> Any:
        return await write(store, index, term, slices, **options)

    with patched(SnapshotStore, write=broken):
        yield


@variant
def replaced_by_one_entry() -> Iterator[None]:
    """A single entry removes the old member and promotes its replacement."""
    promote = membership._promote_joiner

    def broken(now: Membership, peer_view: Any) -> Membership | None:
        following = promote(now, peer_view)
        for member in () if following is None else following.members:
            old = following.find(member.replaces) if following is not None else None
            if following is not None and old is not None and member.standing == "voter":
                return membership.without_member(following, old)
        return following

    with patched(membership, _promote_joiner=broken):
        yield


@variant
def wiped_replica_keeps_vote() -> Iterator[None]:
    """A replica that lost its data directory keeps its membership and counts towards quorums."""

    def learn(bootstrap: Any, name: str, identity: str, recorded: Any) -> None:
        own = {bootstrap._directory.name: bootstrap._directory.identity}
        learned(bootstrap, name, identity, {**recorded, **own} if recorded else recorded)

    learned = Bootstrap.learn_identity
    believed = dict.fromkeys(
        ("_identity_conflict", "_initial_member_rejection", "identity_known_to"), lambda *_: None
    )
    with patched(Bootstrap, learn_identity=learn), patched(Admission, **believed):
        yield


@variant
def removal_announced_before_commit() -> Iterator[None]:
    """A replica is told of its removal as soon as the entry is appended, before it commits."""
    tell = Configuration.notify_removed
    apply_configuration = Configuration.apply_configuration

    def broken(self: Any) -> None:
        journal = self._journal
        commit, journal.commit_index = journal.commit_index, journal.last_index
        tell(self)
        journal.commit_index = commit

    def followed(self: Any) -> None:
        apply_configuration(self)
        broken(self)

    with patched(Configuration, notify_removed=broken, apply_configuration=followed):
        yield


# Data directories.


class _UnsyncedDisk(Unsynced):
    """A disk that syncs neither directories nor files."""

    def open(self, path: str, *, create: bool = False) -> Any:
        return Unsynced(self._inner.open(path, create=create))


@variant
def boot_id_not_synced() -> Iterator[None]:
    """A boot id is sent to peers before it is durable."""
    make = BootHistory.__init__

    def broken(boot_history: Any, disk: Any, folder: Any, rng: Any) -> None:
        make(boot_history, _UnsyncedDisk(disk), folder, rng)

    with patched(BootHistory, __init__=broken):
        yield


@variant
def relayed_boot_id_not_stored() -> Iterator[None]:
    """A member acknowledges a relayed boot id without storing it."""
    stores = BootIdRelay._store_boot_id

    def broken(relay: Any, subject: str, identity: str, boot_ids: list[str]) -> bool:
        with patched(BootHistory, record_peer_boot=lambda *_: None):
            return stores(relay, subject, identity, boot_ids)

    with patched(BootIdRelay, _store_boot_id=broken):
        yield


@variant
def sequential_boot_ids() -> Iterator[None]:
    """Boot ids are sequential instead of random, so an old copy can catch up with the id that peers
    stored.
    """
    make = BootHistory.__init__

    class Counter:
        def __init__(self, disk: Any, folder: Any) -> None:
            self._number = len(BootHistory._read(_Reader(disk, folder)).get("starts", []))  # type: ignore[arg-type]

        def random(self) -> float:
            return 0.5

        def token(self, size_bytes: int) -> bytes:
            return self._number.to_bytes(size_bytes, "big")

    def broken(boot_history: Any, disk: Any, folder: Any, rng: Any) -> None:
        make(boot_history, disk, folder, Counter(disk, folder))

    with patched(BootHistory, __init__=broken):
        yield


class _Reader:
    """The minimal `self` that `BootHistory._read` needs."""

    def __init__(self, disk: Any, folder: Any) -> None:
        self._disk, self._directory, self.file_path = disk, folder, f"{folder.path}/starts"

    _unusable = BootHistory._unusable


@variant
def second_cluster_stays() -> Iterator[None]:
    """Nothing stops a replica that lost its data directory and bootstraps a second cluster."""
    with patched(Admission, identity_known_to=lambda admission, hello: None):
        yield


@variant
def bootstrap_without_objection_period() -> Iterator[None]:
    """A replica that bootstraps alone gives the members of an older cluster no time to object."""
    with patched(Bootstrap, objection_remaining_s=0.0):
        yield


@variant
def second_cluster_returns() -> Iterator[None]:
    """A replica that was stopped for bootstrapping a second cluster resumes it at the next start."""
    record = DataDirectory.record_exclusion
    with patched(DataDirectory, record_exclusion=lambda folder, why, _: None if why else record(folder, why)):
        yield


@variant
def duplicate_process_takes_over() -> Iterator[None]:
    """A duplicate process takes over a replica's connections while the original still responds."""
    with patched(PeerTransport, _duplicate_process_reason=lambda transport, hello: None):
        yield


@variant
def relayed_boot_id_not_checked() -> Iterator[None]:
    """A member stores a relayed boot id without checking it against the id that it already has."""

    def broken(relay: Any, subject: str, identity: str, boot_ids: list[str]) -> bool:
        relay._boot_history.record_peer_boot(subject, identity, boot_ids[-1])
        return True

    with patched(BootIdRelay, _store_boot_id=broken):
        yield


@variant
def retried_membership_request_applied_again() -> Iterator[None]:
    """A retried membership request is executed again."""
    with patched(member_requests, apply_once=lambda current, *, request_id, change: change(current)):
        yield


@variant
def rejoin_needs_leader_to_know_predecessor() -> Iterator[None]:
    """A wiped replica cannot rejoin through a leader that never met its predecessor."""
    known_to = Admission.identity_known_to

    def broken(admission: Any, hello: Any) -> str | None:
        return known_to(admission, hello) if hello.receiver_identity else None

    with patched(Admission, identity_known_to=broken):
        yield
