"""May this data folder take part? The one rule for that, asked again with each fact that is found.

A folder may be damaged, or an older copy, or its replica may have lost its place. Much of that only others
know, and say later: so no answer is kept. `members/eligibility_actions.py` does what follows.

Invariants:
  1. A replica goes on with its identity only if it can keep what it has promised with it.
  2. The first row counts whose facts were all found. If the disk refuses what follows, the next one counts.
     For each trouble, the last row needs nothing else: so there always is an answer. But no folder is
     given up for want of room: its replica waits for some.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, Flag, auto
from shlex import quote
from typing import Final

import msgspec

from raftcoord.storage.errors import DurableMark, IntactPrefix


class Condition(Flag):
    """One trouble, and what matters for it."""

    CORRUPT = auto()  # a part of the folder does not verify, cannot be read, or is missing
    ROLLED_BACK = auto()  # it lacks a start that others remember, or entries that it acknowledged
    REMOVED = auto()  # its replica was removed from the cluster
    DIVERGED = auto()  # the state of its replica differed from that of a majority
    EXPECTED_ELSEWHERE = auto()  # another cluster has a place for its replica, but not with this folder
    PREDECESSOR_RUNNING = auto()  # the cluster from which its data comes still runs
    WRONG_CLUSTER = auto()  # it has begun another cluster than the one that the settings name

    HEAL_ENABLED = auto()  # the settings let a replica help itself, and it has a cluster
    FEW_VOTERS = auto()  # perhaps nobody else has what it acknowledged
    MANY_VOTERS = auto()  # others have it; neither is known if it is not known who the members are
    REPAIR_IN_PROGRESS = auto()  # damaged files were being set aside, and the promise is stored
    DURABLE_MARK_KNOWN = auto()  # how far its log had reached is known, and so what it has promised
    TAIL_LOST = auto()  # what is left of the log is whole
    CATCHING_UP = auto()  # it was damaged, and may lack what it acknowledged
    SAME_LOCATION = auto()  # its replica has the name, the address and the path that the members know
    EMPTY = auto()  # it has promised nothing yet
    JOIN_APPROVED = auto()  # the members have agreed to let a new replica in
    SAME_HOST = auto()  # clients of that other cluster would find this one

    def when(self, is_true: bool) -> Condition:
        """Return this fact, or none."""
        return self if is_true else Condition(0)


class Action(Enum):
    """What follows."""

    CONTINUE = auto()
    ACCEPT_LOSS = auto()  # and go on: nobody else has what is missing
    REPAIR_LOG = auto()  # what is damaged, and go on with a promise (`repair.py`)
    REJOIN = auto()  # as a new member, in the old place
    WAIT = auto()
    STOP = auto()
    STOP_PERMANENTLY = auto()  # each start ends in the same way
    EXCLUDE = auto()  # and say so in the folder: at the next start, nobody may be there who knows


_REPLACE: Final = "raftcoord member replace {name} --peer {address}"
_RECOVER: Final = "To see what can be saved, run: raftcoord recover --data-dir {quoted_path}"
_CORRUPT: Final = "Then replace this replica by a new member with an empty folder: " + _REPLACE
_ROLLED_BACK: Final = (
    "this folder ({path}) is older than what {name} acknowledged; bring back the newest one, or use: "
    + _REPLACE
)
_REMOVED: Final = (
    "this replica was removed from its cluster, and stays out (data folder {path}); "
    "to bring this machine back, start it with an empty folder and --join"
)
_DIVERGED: Final = (
    "the state of {name} differs from that of a majority of the replicas, so it has stopped for good. "
    "Keep the folder {path} for an examination, and replace the replica: `" + _REPLACE + "`"
)
_AWAITING_REJOIN: Final = (
    "its place in the cluster of {others}, which knows {name!r} with another data folder; "
    "if that takes long, bring that folder back, or use: " + _REPLACE
)
_SPLIT_BRAIN: Final = (
    "replica {name!r} belongs to the cluster of {others} ({join}), with another data folder; with this one "
    "({path}) it would be a second cluster. Bring the other folder back, or use: " + _REPLACE + ", and start "
    "with an empty folder and --join {join}"
)
_PREDECESSOR_RUNNING: Final = (
    "the cluster from which the data in {path} comes still runs: {others}. A second one would give the "
    "same locks to its clients. Go on with that cluster; or stop its replicas, delete this folder, and make "
    "it anew"
)
_WRONG_CLUSTER: Final = (
    "data folder {path} is a cluster of its own, and `join` (--join) names another: to go on with this "
    "cluster, for example after `raftcoord restore` or `recover`, remove `join` from the settings; to join "
    "the other one, start with an empty folder"
)

POLICY: Final = (
    (Condition.CORRUPT | Condition.HEAL_ENABLED | Condition.REPAIR_IN_PROGRESS, Action.REPAIR_LOG, ""),
    (
        Condition.CORRUPT | Condition.HEAL_ENABLED | Condition.MANY_VOTERS | Condition.DURABLE_MARK_KNOWN,
        Action.REPAIR_LOG,
        "",
    ),
    (
        Condition.CORRUPT | Condition.HEAL_ENABLED | Condition.MANY_VOTERS | Condition.SAME_LOCATION,
        Action.REJOIN,
        "",
    ),
    (
        Condition.CORRUPT | Condition.HEAL_ENABLED | Condition.FEW_VOTERS | Condition.TAIL_LOST,
        Action.ACCEPT_LOSS,
        "",
    ),
    (Condition.CORRUPT | Condition.FEW_VOTERS, Action.STOP, _RECOVER),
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
    (Condition.EXPECTED_ELSEWHERE | Condition.EMPTY | Condition.JOIN_APPROVED, Action.REJOIN, ""),
    (Condition.EXPECTED_ELSEWHERE | Condition.EMPTY, Action.WAIT, _AWAITING_REJOIN),
    (Condition.EXPECTED_ELSEWHERE, Action.EXCLUDE, _SPLIT_BRAIN),
    (Condition.PREDECESSOR_RUNNING | Condition.SAME_HOST, Action.EXCLUDE, _PREDECESSOR_RUNNING),
    (Condition.PREDECESSOR_RUNNING, Action.CONTINUE, ""),
    (Condition.WRONG_CLUSTER, Action.STOP, _WRONG_CLUSTER),
)


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """What was found of a folder.

    Attributes:
        name: that of its replica, which others reach at `address`.
        others: the members who say so.
        join: where members are.
        left: of a damaged folder.
        reached: how far its log had reached, if that is known.
    """

    conditions: Condition
    name: str
    path: str
    address: str = "HOST:PORT"
    others: str = ""
    join: tuple[str, ...] = ()
    intact_prefix: IntactPrefix | None = None
    durable_mark: DurableMark | None = None

    def actions(self) -> Iterator[tuple[Action, str]]:
        """Yield what follows, with advice for the operator; then what does if the disk refuses that."""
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
    def advice(self) -> str:
        """The advice for the operator."""
        return next(self.actions())[1]
