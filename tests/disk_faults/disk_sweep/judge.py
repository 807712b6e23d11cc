"""The verdict on one trial.

The judge has two stages:

  1. The victim opens its directory. Under an identity that it had before, it must be bound by everything that
     it had synced: it votes only for logs that reach its last entry, and never twice in a term.
  2. The victim and the stale replicas run without the other holders, which is the worst schedule. Then the
     holders return. Every replica must become a voter that has every acknowledged value, and the victim must
     be able to replace the holders in a quorum.

Stage 2 takes far longer, and most faults leave the same files once the victim has archived the corrupt ones.
Such trials share one run of stage 2.

An exclusion never excuses a whole trial. It only lowers the promise that the victim is held to.
"""

import logging
import random
import traceback
from enum import Enum
from typing import Final, NamedTuple

from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.raft.startup import recover
from raftcoord.runtime import Runtime
from raftcoord.storage.errors import FatalError
from raftcoord.testing.world.faulty_disk import FaultyDisk
from raftcoord.testing.world.hosts import SimRng
from raftcoord.testing.world.violation import Violation
from tests.disk_faults.disk_sweep.cluster import (
    WINDOW_S,
    Cluster,
    State,
    Synced,
    bad_sectors_on,
    files_on,
    load_disk,
    running,
)
from tests.disk_faults.disk_sweep.directory import (
    PAGE_BYTES,
    SECTOR_BYTES,
    Batch,
    Files,
    Promise,
    batches,
    fields_of,
    identity_of,
    live_files,
    synced_batch,
)
from tests.disk_faults.disk_sweep.faults import BIT_FLIPPED, UNREADABLE, Fault

_SEED: Final = 1000
_WITHOUT_HOLDERS_S: Final = 1.0  # restarted replicas campaign at once, so this allows many elections
_FIRST_ENTRY: Final = (0, 1)  # the placeholder with which the engine starts an empty log
_NO_CANDIDATE: Final = ""  # a vote that makes a replica refuse everybody for the rest of the term


class Outcome(Enum):
    """The result of a trial. Failures are in capitals."""

    INTACT = "intact"
    REPAIRED = "repaired"
    REJOINED = "rejoined"
    OPERATOR = "operator"  # the manual promises no healing, and the victim prints the command to run
    EXCLUDED = "excluded"  # a loss that the manual excludes
    LOSS = "LOSS"
    DOUBLE_VOTE = "DOUBLE VOTE"
    REFUSED = "REFUSED"  # the victim exits, although it should heal
    STUCK = "STUCK"  # the victim runs, but the cluster does not heal
    NEEDLESS = "NEEDLESS"  # a rejoin without a reason
    CRASH = "CRASH"

    @property
    def is_failure(self) -> bool:
        return self.value.isupper()


class Verdict(NamedTuple):
    outcome: Outcome
    detail: str = ""


class _Opened(NamedTuple):
    """The victim after stage 1. `effect` is equal for two trials that leave the same replica."""

    identity: str
    promise: Promise
    is_repaired: bool
    effect: int


class Judge:
    """Judges trials, and remembers the results of stage 2. Use a new judge after changing the product."""

    def __init__(self) -> None:
        self._healed: dict[int, tuple[Verdict | None, str]] = {}

    def verdict(self, state: State, fault: Fault, *, must_keep: str | None = None) -> Verdict:
        """Judge one fault.

        Args:
            must_keep: the identity that the victim has no reason to give up.
        """
        faulted = state.with_fault(fault)
        try:
            opened = _open(faulted)
        except FatalError as error:
            return _refusal(state, fault, str(error))
        except Exception:
            return Verdict(Outcome.CRASH, traceback.format_exc(limit=-2))
        syncs = state.promises.get(opened.identity, ())
        breach = _breach(opened.promise, syncs[-1].promise) if syncs else None
        if breach is not None and not _is_known_to_be_old(state, fault, opened.identity):
            exclusion, promise = _exclusion(state, fault, syncs)
            return _breach(opened.promise, promise) or Verdict(Outcome.EXCLUDED, exclusion)
        if opened.effect not in self._healed:
            self._healed[opened.effect] = _heal(faulted)
        failure, identity = self._healed[opened.effect]
        if failure is not None:
            is_waiting = failure.outcome in (Outcome.REFUSED, Outcome.STUCK)
            return _refusal(state, fault, failure.detail, failure.outcome) if is_waiting else failure
        if must_keep not in (None, identity):
            return Verdict(Outcome.NEEDLESS, "the victim gave up its identity")
        if identity not in state.promises:
            return Verdict(Outcome.REJOINED)
        return Verdict(Outcome.REPAIRED if opened.is_repaired else Outcome.INTACT)


def _refusal(state: State, fault: Fault, text: str, outcome: Outcome = Outcome.REFUSED) -> Verdict:
    """Judge a victim that exits or waits. That is right only where the manual calls for an operator."""
    reason = _reason_for_operator(state, fault)
    has_advice = "raftcoord member replace" in text or "raftcoord recover" in text or "--join" in text
    return Verdict(Outcome.OPERATOR, reason) if reason and has_advice else Verdict(outcome, text)


def _reason_for_operator(state: State, fault: Fault) -> str:
    if not state.can_rejoin and (fault.changes or fault.unreadable):
        return "cluster version 1 cannot approve a rejoin"
    if (fault.changes or fault.unreadable) and _is_rejoining(state.files):
        return "a second fault during a rejoin"
    old = fault.changes.get("identity")
    if fault.kind == "reverted" and old and identity_of({"identity": old}) != identity_of(state.files):
        return "the identity of a removed member"
    if fault.target == "last segment + starts" and len(fields_of(state.files["identity"])["members"]) < 3:
        return "no file shows three voters"
    if fault.target == "last segment + identity" and fault.kind in ("missing", "emptied"):
        return "no file shows that the replica is a member"
    return ""


def _is_rejoining(files: Files) -> bool:
    """Whether a rejoin has begun, and the victim's files do not name it as a voter yet."""
    if "giving_up" in files or "given_up/identity" not in files:
        return "giving_up" in files
    own_id = fields_of(files["identity"])["id"].encode()
    stored = [data for name, data in files.items() if name.startswith("snapshots/")]
    stored += [batch.body for batch in batches(files)]
    _, mention, member = b"".join(stored).rpartition(own_id)
    return not mention or b"joining" in member.partition(b"peer_address")[0]


# Stage 1


class _StoppedClock:
    def now(self) -> float:
        return 0.0


def _open(state: State) -> _Opened:
    site, disk = state.sites[state.victim], FaultyDisk()
    load_disk(disk, site, state.files, state.unreadable)
    runtime = Runtime(clock=_StoppedClock(), rng=SimRng(random.Random(_SEED)), disk=disk)
    level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        recovered = recover(site.config.engine_config(), runtime, Machine(KINDS))
    finally:
        logging.disable(level)
    journal, floor = recovered.journal, recovered.vote_floor.last_entry
    last = (journal.last_term, journal.last_index) if len(journal) else _FIRST_ENTRY
    promise = Promise(journal.term, journal.vote, max(last, floor))
    others = [live_files(files) for name, files in state.directories.items() if name != state.victim]
    parts = (live_files(files_on(disk, site)), live_files(bad_sectors_on(disk, site)), *others)
    effect = hash((promise, state.values, *(tuple(part.items()) for part in parts)))
    return _Opened(recovered.directory.identity, promise, floor > last, effect)


def _breach(found: Promise, promised: Promise) -> Verdict | None:
    if found.last < promised.last:
        return Verdict(
            Outcome.LOSS, f"it would vote for a log that ends at {found.last}; it had {promised.last}"
        )
    has_other_vote = promised.vote is not None and found.vote not in (promised.vote, _NO_CANDIDATE)
    if found.term < promised.term or (found.term == promised.term and has_other_vote):
        return Verdict(Outcome.DOUBLE_VOTE, f"its term and vote are {found[:2]}; it had {promised[:2]}")
    return None


# Exclusions: the cases in which docs/concepts/consistency.md says that a loss can go undetected


def _exclusion(state: State, fault: Fault, syncs: tuple[Synced, ...]) -> tuple[str, Promise]:
    """Return the exclusion that covers a fault, and the promise that holds in spite of it."""
    if fault.rollback_to is not None and "synced" in fault.rollback_to:
        is_own = identity_of(fault.rollback_to) == identity_of(state.files)
        return "rollback", _promise_at(syncs, synced_batch(fault.rollback_to)) if is_own else Promise()
    files, marked = fault.applied_to(state.files), synced_batch(state.files) or 0
    if state.release and "promise" in state.files and "promise" not in files:
        return "an older release's directory without `promise`", Promise()
    first_lost = _first_of_lost_tail(state.files, files, fault)
    if first_lost is None:
        return "", syncs[-1].promise
    has_mark = synced_batch(files) is not None and "synced" not in fault.unreadable
    if state.release and not has_mark:
        return "an older release's directory without `synced`", _promise_at(syncs, first_lost.number - 1)
    kept = first_lost.number - 1
    if fault.kind == "reverted" and "given_up/identity" in files:
        kept = max(kept, marked)  # the log from before a rejoin is back, with the same first entries
    is_recent = all(each.age_s <= WINDOW_S for each in syncs if each.batch > kept)
    if is_recent and kept >= marked and "synced" not in fault.changes:
        return "synced within the last second", _promise_at(syncs, kept)
    return "", syncs[-1].promise


def _promise_at(syncs: tuple[Synced, ...], batch: int) -> Promise:
    return next((each.promise for each in reversed(syncs) if each.batch <= batch), Promise())


def _first_of_lost_tail(before: Files, after: Files, fault: Fault) -> Batch | None:
    """Return the first destroyed batch, if it may pass for unwritten and no later batch is intact."""

    def is_intact(batch: Batch) -> bool:
        old, new = before[batch.file], after.get(batch.file, b"")
        sectors = range(batch.start // SECTOR_BYTES, -(-batch.end // SECTOR_BYTES))
        is_readable = not set(sectors).intersection(fault.unreadable.get(batch.file, ()))
        is_same = new[batch.start : batch.end] == old[batch.start : batch.end]
        return is_readable and is_same and new[:PAGE_BYTES] == old[:PAGE_BYTES]

    found = list(batches(before))
    lost = [batch for batch in found if not is_intact(batch)]
    if not lost or lost != found[-len(lost) :]:
        return None
    # A read error is never an unfinished write, and format 2 can tell a flipped bit from one.
    if fault.kind == UNREADABLE or (fault.kind == BIT_FLIPPED and lost[0].format != 1):
        return None
    return lost[0]


def _is_known_to_be_old(state: State, fault: Fault, identity: str) -> bool:
    """Whether the stale replicas know that the directory is an old one. Only stage 2 can judge that."""
    if "identity" in fault.changes and identity != identity_of(state.files):
        return True  # the identity from before a rejoin
    if fault.target != "everything" or fault.rollback_to is None:
        return False
    boots = fields_of(fault.rollback_to["starts"])["starts"]
    own_id = fields_of(state.files["identity"])["id"]
    remembered = [fields_of(state.directories[name]["starts"])["met"].get(own_id) for name in state.stale]
    return all(each is not None and each[1] not in boots for each in remembered)


# Stage 2


def _heal(state: State) -> tuple[Verdict | None, str]:
    """Run the worst schedule. Return the failure, if any, and the victim's final identity."""
    with running(state, _SEED) as cluster:
        try:
            failure = _run_worst_schedule(cluster)
        except Violation as violation:
            failure = Verdict(Outcome.CRASH, str(violation))
        return failure, "" if failure else cluster.victim.engine.status().identity


def _run_worst_schedule(cluster: Cluster) -> Verdict | None:
    state = cluster.state
    cluster.start(state.victim, *state.stale)
    if cluster.run_until(lambda: cluster.leader, _WITHOUT_HOLDERS_S) and cluster.leader.missing_values():
        return Verdict(
            Outcome.LOSS, f"{cluster.leader.name} leads without {cluster.leader.missing_values()} writes"
        )
    cluster.start(*state.holders)
    hosts = cluster.hosts.values()
    cluster.run_until(lambda: cluster.is_whole() or any(host.errors for host in hosts))
    if any(host.errors for host in hosts if host is not cluster.victim):
        return Verdict(Outcome.CRASH, cluster.describe())
    if cluster.victim.errors or not cluster.is_whole():
        return Verdict(Outcome.REFUSED if cluster.victim.errors else Outcome.STUCK, cluster.describe())
    for host in hosts:
        if missing := host.missing_values():
            return Verdict(Outcome.LOSS, f"{host.name} lacks {missing} writes")
    cluster.kill(*state.holders)
    if not cluster.run_until(cluster.is_whole):
        return Verdict(Outcome.STUCK, f"no quorum with the healed victim: {cluster.describe()}")
    return None
