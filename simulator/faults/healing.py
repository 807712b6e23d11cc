"""Follows each corrupt, wiped or rolled-back disk until its replica has healed.

Damage is permanent. The replica must repair its log or rejoin as a new member. A simulated operator helps
only where the manual says that healing is not automatic, and then runs the command that the manual gives.

Checked invariants:
  1. A replica refuses to start only in a case that the manual lists
     (disaster-recovery.md, "The replica refuses to start").
  2. Every disk heals. The run waits for that, and fails its liveness check otherwise.
  3. Until then, `raftcoord recover` finds every entry that the replica had synced, or reports a defect.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftcoord.members.membership import Member, Membership
from raftcoord.testing.raft_checks.probe import is_active
from raftcoord.testing.world.violation import Violation
from simulator.checked_host import CheckedHost
from simulator.checks.disk import check_recover_reports_loss
from simulator.faults.bit_rot import (
    BOOT_HISTORY_PATH,
    IDENTITY_PATH,
    JOURNAL,
    SNAPSHOTS,
    VOTE_FLOOR_PATH,
)
from simulator.faults.damage import Image
from simulator.faults.images import fields_of, has_seen_later_boot, membership_in
from simulator.faults.membership import configure_join

if TYPE_CHECKING:
    from simulator.checked_world import CheckedWorld

POLL_INTERVAL_S: Final = 0.1
VOTERS_FOR_ONE_LOSS: Final = 3
PROMPT_REJOINS_MAX: Final = 3  # the delay before a later rejoin is longer than a run waits
LEADERLESS_S_MAX: Final = 5.0


class QuorumLost(Exception):
    """No leader can be elected any more, in a case that the manual leaves to `raftcoord recover`."""


@dataclass(slots=True)
class _Incident:
    """One bad disk.

    Attributes:
        known_voters: the replicas that the intact files of the data directory name.
        is_identified: whether the intact files show that the directory is this member's.
        dormant_in: the incarnation that was running when the disk was damaged, or None.
        has_data: whether the directory is the replica's latest, although it may be damaged.
        request: the number of the operator's latest request.
    """

    host: CheckedHost
    own_id: str
    known_voters: Collection[str] = ()
    is_identified: bool = False
    dormant_in: int | None = None
    has_data: bool = False
    request: int = 0


class Healing:
    """The disks of a world that have not healed yet."""

    def __init__(self, world: CheckedWorld) -> None:
        self._world = world
        self._tracker = world.raft_checks.voter_tracker
        self._incidents: dict[str, _Incident] = {}  # by replica id
        self._led_at = 0.0

    def __repr__(self) -> str:
        return f"<Healing {sorted(self._incidents)}>"

    def is_covered(self, host: CheckedHost, *, again: bool = False) -> bool:
        """Whether the guarantees cover the loss of this disk now (consistency.md: one disk in three).

        Args:
            again: the same disk may still be healing.
        """
        if any(each.host is not host or not again for each in self._incidents.values()):
            return False
        if any(each.must_stay_inactive for each in self._world.replicas.values()):
            return False
        voters = self._tracker.committed_voters
        has_cluster = self._world.raft_checks.commit_index > 1 and bool(host.replica_id)
        return has_cluster and (len(voters) >= VOTERS_FOR_ONE_LOSS or host.replica_id not in voters)

    @property
    def unhealed(self) -> list[str]:
        """The ids of the replicas that must still heal. Without a scrubber, live damage stays unnoticed."""
        has_scrubber = bool(self._world.scenario.settings.scrub_every_ms)
        return [
            each.own_id
            for each in self._incidents.values()
            if (has_scrubber and each.host.heals) or each.dormant_in != each.host.incarnation
        ]

    # Beginning of an incident.

    def on_damaged(self, host: CheckedHost, intact: Image, *, is_only_copy: bool) -> None:
        """Follow a disk that has just got `host.corruptions`. `intact` is its image from before."""
        paths = [each.path for each in host.corruptions]
        has_log = not any(path.startswith((JOURNAL, SNAPSHOTS)) for path in paths)
        membership = membership_in(intact) if has_log else Membership()
        founders = {} if IDENTITY_PATH in paths else fields_of(intact, IDENTITY_PATH).get("members") or {}
        met = {} if BOOT_HISTORY_PATH in paths else fields_of(intact, BOOT_HISTORY_PATH).get("met", {})
        # Without its identity, or with an older `starts` (a rollback), it needs the recorded location.
        is_located = _is_at(membership_in(intact).find(host.replica_id), host)
        needs_location = IDENTITY_PATH in paths or BOOT_HISTORY_PATH in paths
        incident = _Incident(
            host,
            host.replica_id,
            known_voters={host.replica_id, *membership.voters, *founders, *met},
            is_identified=is_located if needs_location else bool(founders),
            dormant_in=host.incarnation if host.is_up else None,
            has_data=not is_only_copy,
        )
        self._begin(incident)
        self._check_recover(incident)

    def on_rolled_back(self, host: CheckedHost) -> None:
        """Follow a replica whose data directory has just been replaced with an older copy."""
        membership = membership_in(host.disk.store.contents())
        host.lost_ids.add(host.replica_id)
        self._begin(
            _Incident(
                host, host.replica_id, membership.voters, _is_at(membership.find(host.replica_id), host)
            )
        )

    def wipe(self, host: CheckedHost, down_s: float) -> None:
        """Give a replica an empty disk, and follow it."""
        self._world.trace("fault", f"{host.replica_id} loses its disk")
        host.lose_disk(down_s)
        self._begin(_Incident(host, host.replica_id))
        for each in self._incidents.values():
            each.has_data = each.has_data and each.host is not host

    def _begin(self, incident: _Incident) -> None:
        if not self._incidents:
            self._world.scheduler.after(POLL_INTERVAL_S, self._poll)
        if (earlier := self._incidents.get(incident.own_id)) is not None:
            incident.request = earlier.request
        self._incidents[incident.own_id] = incident
        incident.host.is_healing = True

    # Progress.

    def _poll(self) -> None:
        for incident in list(self._incidents.values()):
            host = incident.host
            if self._has_healed(incident):
                del self._incidents[incident.own_id]
                host.is_healing = any(each.host is host for each in self._incidents.values())
                self._world.trace("healing", f"{incident.own_id} has healed")
                self._world.nemesis.count(
                    f"healed: {'new' if incident.own_id in host.lost_ids else 'same'} id"
                )
                continue
            self._check_recover(incident)
            if host.refusal is not None and incident.own_id == host.replica_id:
                self._answer_refusal(incident)
            if incident.own_id in host.lost_ids or host.is_retired:
                self._help_rejoin(incident)
        if self._incidents:
            self._world.scheduler.after(POLL_INTERVAL_S, self._poll)

    def _has_healed(self, incident: _Incident) -> bool:
        host, own_id = incident.host, incident.own_id
        if own_id in host.lost_ids or host.is_retired:
            return self._is_no_member(own_id)
        # Its member was removed while it tried to rejoin, so only `member add` could admit it.
        was_admitted = bool(self._tracker.records_of(own_id))
        if host.lost_ids and not was_admitted and all(map(self._is_no_member, (own_id, *host.lost_ids))):
            return True
        if not was_admitted and not host.lost_ids and self._is_superseded(host):
            return True
        store = host.disk.store
        if host.view is None or not is_active(host.view) or VOTE_FLOOR_PATH in store.files:
            return False
        if incident.dormant_in == host.incarnation and not any(
            each.is_present(store) for each in host.corruptions
        ):
            host.corruptions = []
        image = store.contents()
        # A peer that remembers a boot that `starts` has lost will make the replica rejoin.
        is_doomed = any(
            has_seen_later_boot(other.disk.store.contents(), own_id, image)
            for other in self._world.replicas.values()
        )
        return not (
            host.corruptions or is_doomed or self._world.raft_checks.durable[own_id].before_corruption
        )

    def _is_no_member(self, replica_id: str) -> bool:
        membership = self._world.operator.agreed_membership()
        return membership is not None and membership.is_settled and membership.find(replica_id) is None

    def _is_superseded(self, host: CheckedHost) -> bool:
        """Whether no request is left to admit a new host, as after a second `member replace`."""
        operator = self._world.operator
        if not host.join or operator.retries_rejections or not operator.is_done:
            return False
        membership = operator.agreed_membership()
        if membership is None or any(each.peer_address == host.address for each in membership.expected):
            return False
        return all(each.peer_address != host.address for each in membership.members)

    def _check_recover(self, incident: _Incident) -> None:
        if incident.has_data:
            synced = self._world.raft_checks.synced_last(incident.own_id)
            self._world.scheduler.check(
                check_recover_reports_loss, incident.own_id, incident.host.disk.store, synced
            )

    def _answer_refusal(self, incident: _Incident) -> None:
        """Check invariant 1, and give the replica an empty data directory as its error message advises."""
        host, own_id, voters = incident.host, incident.own_id, self._tracker.committed_voters
        if own_id in voters and len(voters) < VOTERS_FOR_ONE_LOSS:
            return  # the advice is `recover`: see `check_quorum`. A single replica's damage is undone instead
        known = frozenset.intersection(*self._tracker.voter_sets([own_id])).intersection(
            incident.known_voters
        )
        has_moved = any(each.folder and not _is_at(each, host) for each in self._tracker.records_of(own_id))
        if host.heals and incident.is_identified and len(known) >= VOTERS_FOR_ONE_LOSS and not has_moved:
            text = f"{own_id} does not heal automatically: {host.refusal}"
            self._world.scheduler.fail(Violation("corruption heals", text))
        self._world.nemesis.count("healing: operator wipes")
        self.wipe(host, POLL_INTERVAL_S)
        configure_join(self._world, host)

    def _help_rejoin(self, incident: _Incident) -> None:
        """Replace or remove the lost member, unless the manual promises an automatic rejoin."""
        operator, host = self._world.operator, incident.host
        membership = operator.agreed_membership()
        old = None if membership is None else membership.find(incident.own_id)
        if membership is None or old is None or operator.is_pending(incident.request):
            return
        if not host.is_retired:
            replaced = {each.replaces for each in membership.members}
            if old.id in replaced | {each.replaces for each in membership.expected}:
                return
            if self._is_automatic(membership, old, host):
                return
        self._world.nemesis.count("healing: operator replaces")
        if host.is_retired or old.replaces:  # an unfinished replacement must be cancelled first
            incident.request = operator.request_change("member_remove", name=old.id)
        else:
            incident.request = operator.request_change("member_replace", name=old.id, address=host.address)

    def _is_automatic(self, membership: Membership, old: Member, host: CheckedHost) -> bool:
        """Whether the conditions in membership.md, "Lost data directory", hold or will hold."""
        changing = [each for each in membership.members if each.standing == "joining" or each.replaces]
        return (
            len(membership.voters) >= VOTERS_FOR_ONE_LOSS
            and _is_at(old, host)
            and not (old.replaces and old.standing != "joining")
            and not any(each is not old and each.id in self._incidents for each in changing)
            and len(host.lost_ids) <= PROMPT_REJOINS_MAX
            and all(each.heals for each in self._world.replicas.values())
        )

    def check_quorum(self, healed_s: float) -> None:
        """Raise QuorumLost if a bad disk has left the cluster without a leader, and the manual says it can.

        That needs a membership change: either it left too few voters to spare one, or it is uncommitted, and
        a dead voter blocks elections (disaster-recovery.md).
        """
        now, hosts = self._world.scheduler.now, self._world.replicas.values()
        if now < healed_s or not self.unhealed or any(host.leads for host in hosts):
            self._led_at = now
        elif now - self._led_at > LEADERLESS_S_MAX:
            intact = [host.replica_id for host in hosts if host.replica_id and not host.is_healing]
            voter_sets = self._tracker.voter_sets(intact)
            if any(2 * len(voters.difference(self._incidents)) <= len(voters) for voters in voter_sets):
                raise QuorumLost("too few voters")
            if any(voters > self._tracker.committed_voters for voters in voter_sets):
                raise QuorumLost("uncommitted promotion")


def _is_at(member: Member | None, host: CheckedHost) -> bool:
    """Whether the membership records this host's address, and a data directory, for a member."""
    return member is not None and bool(member.folder) and member.peer_address == host.address
