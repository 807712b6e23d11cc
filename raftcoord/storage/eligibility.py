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

    DAMAGED = auto()  # a part of the folder does not verify, cannot be read, or is missing
    OLDER = auto()  # it lacks a start that others remember, or entries that it acknowledged
    REMOVED = auto()  # its replica was removed from the cluster
    DIFFERS = auto()  # the state of its replica differed from that of a majority
    EXPECTED = auto()  # another cluster has a place for its replica, but not with this folder
    COPIED = auto()  # the cluster from which its data comes still runs
    ASTRAY = auto()  # it has begun another cluster than the one that the settings name

    HEALS = auto()  # the settings let a replica help itself, and it has a cluster
    FEW_VOTERS = auto()  # perhaps nobody else has what it acknowledged
    MANY_VOTERS = auto()  # others have it; neither is known if it is not known who the members are
    IS_MOVING = auto()  # damaged files were being set aside, and the promise is stored
    REACH_KNOWN = auto()  # how far its log had reached is known, and so what it has promised
    END_LOST = auto()  # what is left of the log is whole
    CATCHES_UP = auto()  # it was damaged, and may lack what it acknowledged
    AT_ITS_PLACE = auto()  # its replica has the name, the address and the path that the members know
    EMPTY = auto()  # it has promised nothing yet
    AWAITED = auto()  # the members have agreed to let a new replica in
    SAME_HOST = auto()  # clients of that other cluster would find this one

    def when(self, is_true: bool) -> Condition:
        """Return this fact, or none."""
        return self if is_true else Condition(0)


class Action(Enum):
    """What follows."""

    GO_ON = auto()
    ACCEPT_LOSS = auto()  # and go on: nobody else has what is missing
    SET_ASIDE = auto()  # what is damaged, and go on with a promise (`repair.py`)
    JOIN_ANEW = auto()  # as a new member, in the old place
    WAIT = auto()
    STOP = auto()
    STOP_FOR_GOOD = auto()  # each start ends in the same way
    STAY_OUT = auto()  # and say so in the folder: at the next start, nobody may be there who knows


_REPLACE: Final = "raftcoord member replace {name} --peer {address}"
_SAVE: Final = "To see what can be saved, run: raftcoord recover --data-dir {quoted_path}"
_DAMAGED: Final = "Then replace this replica by a new member with an empty folder: " + _REPLACE
_OLDER: Final = (
    "this folder ({path}) is older than what {name} acknowledged; bring back the newest one, or use: "
    + _REPLACE
)
_REMOVED: Final = (
    "this replica was removed from its cluster, and stays out (data folder {path}); "
    "to bring this machine back, start it with an empty folder and --join"
)
_DIFFERS: Final = (
    "the state of {name} differs from that of a majority of the replicas, so it has stopped for good. "
    "Keep the folder {path} for an examination, and replace the replica: `" + _REPLACE + "`"
)
_LOST_PLACE: Final = (
    "its place in the cluster of {others}, which knows {name!r} with another data folder; "
    "if that takes long, bring that folder back, or use: " + _REPLACE
)
_SECOND: Final = (
    "replica {name!r} belongs to the cluster of {others} ({join}), with another data folder; with this one "
    "({path}) it would be a second cluster. Bring the other folder back, or use: " + _REPLACE + ", and start "
    "with an empty folder and --join {join}"
)
_COPIED: Final = (
    "the cluster from which the data in {path} comes still runs: {others}. A second one would give the "
    "same locks to its clients. Go on with that cluster; or stop its replicas, delete this folder, and make "
    "it anew"
)
_ASTRAY: Final = (
    "data folder {path} is a cluster of its own, and `join` (--join) names another: to go on with this "
    "cluster, for example after `raftcoord restore` or `recover`, remove `join` from the settings; to join "
    "the other one, start with an empty folder"
)

RULE: Final = (
    (Condition.DAMAGED | Condition.HEALS | Condition.IS_MOVING, Action.SET_ASIDE, ""),
    (
        Condition.DAMAGED | Condition.HEALS | Condition.MANY_VOTERS | Condition.REACH_KNOWN,
        Action.SET_ASIDE,
        "",
    ),
    (
        Condition.DAMAGED | Condition.HEALS | Condition.MANY_VOTERS | Condition.AT_ITS_PLACE,
        Action.JOIN_ANEW,
        "",
    ),
    (Condition.DAMAGED | Condition.HEALS | Condition.FEW_VOTERS | Condition.END_LOST, Action.ACCEPT_LOSS, ""),
    (Condition.DAMAGED | Condition.FEW_VOTERS, Action.STOP, _SAVE),
    (Condition.DAMAGED, Action.STOP, _DAMAGED),
    (Condition.OLDER | Condition.CATCHES_UP, Action.GO_ON, ""),
    (
        Condition.OLDER | Condition.HEALS | Condition.MANY_VOTERS | Condition.AT_ITS_PLACE,
        Action.JOIN_ANEW,
        "",
    ),
    (Condition.OLDER, Action.STOP_FOR_GOOD, _OLDER),
    (Condition.REMOVED, Action.STAY_OUT, _REMOVED),
    (Condition.DIFFERS, Action.STOP_FOR_GOOD, _DIFFERS),
    (Condition.EXPECTED | Condition.EMPTY | Condition.AWAITED, Action.JOIN_ANEW, ""),
    (Condition.EXPECTED | Condition.EMPTY, Action.WAIT, _LOST_PLACE),
    (Condition.EXPECTED, Action.STAY_OUT, _SECOND),
    (Condition.COPIED | Condition.SAME_HOST, Action.STAY_OUT, _COPIED),
    (Condition.COPIED, Action.GO_ON, ""),
    (Condition.ASTRAY, Action.STOP, _ASTRAY),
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

    facts: Condition
    name: str
    path: str
    address: str = "HOST:PORT"
    others: str = ""
    join: tuple[str, ...] = ()
    left: IntactPrefix | None = None
    reached: DurableMark | None = None

    def what_follows(self) -> Iterator[tuple[Action, str]]:
        """Yield what follows, with advice for the operator; then what does if the disk refuses that."""
        fields = {
            **msgspec.structs.asdict(self),
            "join": "".join(self.join[:1]),
            "quoted_path": quote(self.path),
        }
        return ((step, advice.format(**fields)) for facts, step, advice in RULE if facts in self.facts)

    @property
    def advice(self) -> str:
        """The advice for the operator."""
        return next(self.what_follows())[1]
