"""Does what follows for this replica's data folder from what was found: the rule is in `eligibility.py`.

Invariants:
  1. Whatever lasts longer than this process is durable before its replica acts on it, or says so.
"""

from __future__ import annotations

import logging

from raftcoord.members.membership import VOTERS_TO_HEAL, Contact, Membership, is_at_its_place
from raftcoord.members.peer_hello import Refused
from raftcoord.runtime import Disk
from raftcoord.storage.data_directory import DataDirectory, DataFolderError, Excluded, RestartRequired
from raftcoord.storage.eligibility import Action, Condition, Diagnosis
from raftcoord.storage.errors import FatalError, os_error_text
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.storage.rejoin import give_up
from raftcoord.storage.repair import set_aside
from raftcoord.storage.space_reserve import is_out_of_room

logger = logging.getLogger(__name__)


def found_among(facts: Condition, now: Membership | None, own_id: str, own: Contact, path: str) -> Diagnosis:
    """Return what was found of a folder, with what its log says of the members; None if that is not known.

    Args:
        own: what the replica says of itself.
    """
    join: tuple[str, ...] = ()
    if now is not None:
        old = now.find(own_id)
        facts |= Condition.MANY_VOTERS if len(now.voters) >= VOTERS_TO_HEAL else Condition.FEW_VOTERS
        facts |= Condition.AT_ITS_PLACE.when(old is not None and is_at_its_place(old, own))
        join = tuple(each.peer_address for each in now.members if each is not old and each.peer_address)
    return Diagnosis(facts=facts, name=own.name, path=path, address=own.peer_address, join=join)


def follow(found: Diagnosis, disk: Disk, folder: DataDirectory | None = None) -> FatalError | None:
    """Do what follows; return the error with which the replica ends, or None if it goes on.

    Args:
        folder: to remember there what others have said; None if its files are the trouble.

    Raises:
        Refused: the replica waits; the text says for what.
        DataFolderError: the disk failed.
    """
    refusal: OSError | None = None
    for step, advice in found.what_follows():
        if step is Action.JOIN_ANEW and is_out_of_room(refusal):
            continue  # with room, it can keep its folder; and a new one would need more
        try:
            match step:
                case Action.GO_ON:
                    pass
                case Action.ACCEPT_LOSS:
                    SyncedMark(disk, found.path).remove()
                    logger.error("end_of_log_lost folder=%s", found.path)
                case Action.SET_ASIDE:
                    assert found.left is not None
                    set_aside(disk, found.path, found.left, found.reached)
                    logger.warning("damage_set_aside folder=%s/damaged", found.path)
                case Action.JOIN_ANEW if folder is not None:
                    return folder.begin_again(found.join)
                case Action.JOIN_ANEW:
                    give_up(disk, found.path, found.join)
                    logger.warning("folder_given_up folder=%s/given_up", found.path)
                    return RestartRequired(
                        f"replica {found.name!r} has moved its data folder to {found.path}/given_up, "
                        "and takes its old place"
                    )
                case Action.WAIT:
                    raise Refused(advice)
                case Action.STOP:
                    error = DataFolderError(advice)
                    error.__cause__ = refusal  # if that was for want of room, the process waits for some
                    return error
                case Action.STOP_FOR_GOOD:
                    return Excluded(advice, found.facts)
                case Action.STAY_OUT:
                    assert folder is not None
                    folder.record_exclusion("" if Condition.REMOVED in found.facts else advice)
                    return Excluded(advice, found.facts)
            return None
        except OSError as problem:
            refusal = problem
            logger.warning("folder_kept folder=%s error=%s", found.path, os_error_text(problem))
    raise AssertionError(f"the rule has no answer to {found}")
