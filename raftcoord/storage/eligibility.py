"""Recovery policy: decides whether a data directory may still be used in Raft.

A data directory may be corrupt or rolled back, or its replica may no longer be a member. Often only peers
know this, and report it long after startup. So decisions are not cached: `POLICY` is consulted for each new
`Diagnosis`. `members/eligibility_actions.py` carries out the chosen action.

Invariants:
  1. A replica keeps its identity only if intact data proves which votes and acknowledgments it gave under
     that identity. The exception is `ACCEPT_LOSS`: a replica that has never met another replica continues
     without the lost tail of its log, because no other copy exists.
  2. The first row of `POLICY` whose conditions all hold applies. If its action fails with an I/O error, the
     next matching row applies. Each problem has a last row with no further condition, so there is always a
     decision. A full disk never causes a rejoin: the replica waits for free space.
  3. Repair and rejoin are safe with any number of voters. The voter count, which a damaged log can distort,
     only predicts whether the other replicas can complete them.
"""

from collections.abc import Iterator
from enum import Enum, Flag, auto
from shlex import quote
from typing import Final

import msgspec

from raftcoord.storage.journal.synced_mark import SyncedBatch


class Condition(Flag):
    """One problem with a data directory (the first group), plus the circumstances that affect the action."""

    CORRUPT = auto()  # a file fails verification, is unreadable or is missing
    ROLLED_BACK = auto()  # it lacks a boot id that peers remember, or entries that it acknowledged
    REMOVED = auto()  # the replica was removed from the cluster
    DIVERGED = auto()  # the replica's state hash differed from the quorum's
    FORKED = auto()  # the leader's log contradicts its log, in a way that only a rollback can cause
    EXPECTED_ELSEWHERE = auto()  # another cluster knows this replica by a different data directory
    PREDECESSOR_RUNNING = auto()  # the cluster that its data was restored from is still running
    WRONG_CLUSTER = auto()  # it bootstrapped its own cluster, but `join` names another

    HEAL_ENABLED = auto()  # the `heal` setting is on, and the replica belongs to a cluster
    FEW_VOTERS = auto()  # fewer than three: too few voters to repair the log or to rejoin automatically
    MANY_VOTERS = auto()  # three or more; neither flag is set if the membership is unknown
    ALWAYS_ALONE = auto()  # intact files show that it has never met another replica
    END_PROVEN = auto()  # the last synced term and entry are known despite the corruption
    TAIL_LOST = auto()  # the end of the log may be missing, but the rest is intact
    CATCHING_UP = auto()  # its log was repaired, and may still lack acknowledged entries
    SAME_LOCATION = auto()  # its name, address and path match the membership, as far as it is known
    EMPTY = auto()  # it has not voted or acknowledged anything yet
    JOIN_APPROVED = auto()  # the cluster has agreed to admit a new replica
    SAME_HOST = auto()  # clients of the predecessor cluster would reach this replica

    def when(self, is_true: bool) -> Condition:
        """Return this condition if `is_true`, otherwise the empty set of flags."""
        return self if is_true else Condition(0)


class Action(Enum):
    """The response to a diagnosis."""

    CONTINUE = auto()
    ACCEPT_LOSS = auto()  # continue without the lost tail, which no other replica can supply
    REPAIR_LOG = auto()  # discard the log, and set a vote floor (`repair.py`)
    REJOIN = auto()  # take the old member's place under a new identity (`rejoin.py`)
    WAIT = auto()
    STOP = auto()
    STOP_PERMANENTLY = auto()  # every restart fails in the same way
    EXCLUDE = auto()  # stop and record why: at the next start, no peer may be there to object


_REPLACE: Final = "raftcoord member replace {name} --peer {address}"
# No path is filled in: a copied command would recover this damaged directory and ignore an intact one.
RECOVER_ALL: Final = (
    "stop all replicas, copy every replica's data directory to one machine, and run: "
    "raftcoord recover --data-dir DIR1 --data-dir DIR2 ..."
)
# A replacement that was started with the old configuration advertises the lost machine's address.
CHECK_OWN_ADDRESS: Final = "If {address} is not where it runs now, correct its `peers` and restart it"
_RECOVER_ALONE: Final = "To see what can be recovered, run: raftcoord recover --data-dir {quoted_path}"
# Without a quorum, the corrupt directory may hold the only copy of acknowledged writes.
_CORRUPT: Final = (
    "If the cluster has a leader, replace this replica with a new member that has an empty data directory: "
    f"`{_REPLACE}`. Otherwise, start the other replicas. If no leader is elected, {RECOVER_ALL}"
)
_ROLLED_BACK: Final = (
    "data directory {path} was rolled back: it is older than what {name} acknowledged; put the "
    "latest copy back, or run: " + _REPLACE
)
_REMOVED: Final = (
    "this replica was removed from its cluster and cannot rejoin with data directory {path}; to add "
    "this machine again, start it with an empty data directory, and run `raftcoord member add`"
)
_DIVERGED: Final = (
    "the state of {name} diverged from the quorum, so the replica has stopped permanently. Keep "
    "{path} for analysis, and replace the replica: `" + _REPLACE + "`"
)
_IF_IT_PERSISTS: Final = "; if this persists, "
_AWAITING_REJOIN: Final = (
    "admission to the cluster of {others}, which knows {name!r} by a different data directory"
    + _IF_IT_PERSISTS
    + "put that directory back, or replace the member. "
    + CHECK_OWN_ADDRESS
    + ". Otherwise run: "
    + _REPLACE
)
# `Action.EXCLUDE` stores the next three messages in the identity file (`Owner.second`), to show them again at
# later starts. They are never parsed.
_FORKED: Final = (
    "the log of {name} conflicts with the log of leader {others}: data directories were rolled back, and the "
    "cluster's history has forked. Keep {path}, which may hold the only copy of acknowledged writes. To "
    "compare the histories and choose one, " + RECOVER_ALL
)
_SPLIT_BRAIN: Final = (
    "replica {name!r} belongs to the cluster of {others} ({join}), which knows it by a different data "
    "directory; running it with {path} would cause a split brain. Put the original directory back, or run `"
    + _REPLACE
    + "` and start it with an empty data directory and --join {join}"
)
_PREDECESSOR_RUNNING: Final = (
    "the cluster from which the data in {path} was restored, or another cluster on its hosts, is still "
    "running: {others}. A second cluster would grant the same locks to its clients (split brain). Keep using "
    "that cluster, or stop its replicas, delete this data directory, and restore or recover again"
)
_WRONG_CLUSTER: Final = (
    "data directory {path} belongs to its own cluster, but `join` (--join) names another. To keep "
    "this cluster, for example after `raftcoord restore` or `recover`, remove `join` from the "
    "configuration. To join the other cluster, start with an empty data directory"
)

POLICY: Final = (
    (
        Condition.CORRUPT | Condition.HEAL_ENABLED | Condition.MANY_VOTERS | Condition.END_PROVEN,
        Action.REPAIR_LOG,
        "",
    ),
    (
        Condition.CORRUPT | Condition.HEAL_ENABLED | Condition.MANY_VOTERS | Condition.SAME_LOCATION,
        Action.REJOIN,
        "",
    ),
    (
        Condition.CORRUPT | Condition.HEAL_ENABLED | Condition.ALWAYS_ALONE | Condition.TAIL_LOST,
        Action.ACCEPT_LOSS,
        "",
    ),
    (Condition.CORRUPT | Condition.ALWAYS_ALONE, Action.STOP, _RECOVER_ALONE),
    (
        Condition.CORRUPT | Condition.FEW_VOTERS,
        Action.STOP,
        f"Unless the cluster has a leader, {RECOVER_ALL}",
    ),
    (Condition.CORRUPT, Action.STOP, _CORRUPT),
    (Condition.ROLLED_BACK | Condition.CATCHING_UP, Action.CONTINUE, ""),
    (
        Condition.ROLLED_BACK | Condition.HEAL_ENABLED | Condition.MANY_VOTERS | Condition.SAME_LOCATION,
        Action.REJOIN,
        "",
    ),
    (Condition.ROLLED_BACK, Action.STOP_PERMANENTLY, _ROLLED_BACK),
    (Condition.REMOVED, Action.EXCLUDE, _REMOVED),
    (Condition.DIVERGED, Action.STOP_PERMANENTLY, _DIVERGED),
    (Condition.FORKED, Action.EXCLUDE, _FORKED),
    (Condition.EXPECTED_ELSEWHERE | Condition.EMPTY | Condition.JOIN_APPROVED, Action.REJOIN, ""),
    (Condition.EXPECTED_ELSEWHERE | Condition.EMPTY, Action.WAIT, _AWAITING_REJOIN),
    (Condition.EXPECTED_ELSEWHERE, Action.EXCLUDE, _SPLIT_BRAIN),
    (Condition.PREDECESSOR_RUNNING | Condition.SAME_HOST, Action.EXCLUDE, _PREDECESSOR_RUNNING),
    (Condition.PREDECESSOR_RUNNING, Action.CONTINUE, ""),
    (Condition.WRONG_CLUSTER, Action.STOP, _WRONG_CLUSTER),
)


def without_fallback(advice: str) -> str:
    """Remove the manual steps from the advice for a wait that normally ends automatically."""
    return advice.partition(_IF_IT_PERSISTS)[0]


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """What is known about a data directory with a problem: the input to `POLICY`.

    Attributes:
        name, address: the replica's name and peer address.
        identity: the identity of a corrupt directory, if it is readable.
        others: the members that reported the problem.
        join: peer addresses of members through which the replica can rejoin.
        log_end: the last synced batch of a corrupt log, or None unless it is proven.
        has_intact_snapshot: False if the snapshot is corrupt.
        commit_index: the commit index of a forked log.
    """

    conditions: Condition
    name: str
    path: str
    address: str = "HOST:PORT"
    identity: str = ""
    others: str = ""
    join: tuple[str, ...] = ()
    log_end: SyncedBatch | None = None
    has_intact_snapshot: bool = True
    commit_index: int = 0

    def actions(self) -> Iterator[tuple[Action, str]]:
        """Yield each matching action with its advice for the operator: the preferred one, then fallbacks."""
        fields = {
            **msgspec.structs.asdict(self),
            "join": "".join(self.join[:1]),
            "quoted_path": quote(self.path),
        }
        return (
            (action, advice.format(**fields))
            for conditions, action, advice in POLICY
            if conditions in self.conditions
        )

    @property
    def action(self) -> Action:
        """The preferred action."""
        return next(self.actions())[0]

    @property
    def advice(self) -> str:
        """The advice that goes with the preferred action."""
        return next(self.actions())[1]
