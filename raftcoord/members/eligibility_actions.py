"""Does what follows for this replica's data folder from what was found: the rule is in `eligibility.py`.

Invariants:
  1. Whatever lasts longer than this process is durable before its replica acts on it, or says so.
"""

from __future__ import annotations

import logging

from raftcoord.members.membership import HEAL_VOTERS_MIN, Contact, Membership, has_same_location
from raftcoord.members.peer_hello import PeerRejected
from raftcoord.runtime import Disk
from raftcoord.storage.data_directory import DataDirectory, DataDirectoryError, Excluded, RestartRequired
from raftcoord.storage.eligibility import Action, Condition, Diagnosis
from raftcoord.storage.errors import FatalError, os_error_text
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.storage.rejoin import mark_for_rejoin
from raftcoord.storage.repair import repair_log
from raftcoord.storage.space_reserve import is_out_of_space

logger = logging.getLogger(__name__)


def diagnose(
    conditions: Condition, membership: Membership | None, own_id: str, own: Contact, path: str
) -> Diagnosis:
    """Return what was found of a folder, with what its log says of the members; None if that is not known.

    Args:
        own: what the replica says of itself.
    """
    join: tuple[str, ...] = ()
    if membership is not None:
        old = membership.find(own_id)
        conditions |= (
            Condition.MANY_VOTERS if len(membership.voters) >= HEAL_VOTERS_MIN else Condition.FEW_VOTERS
        )
        conditions |= Condition.SAME_LOCATION.when(old is not None and has_same_location(old, own))
        join = tuple(
            each.peer_address for each in membership.members if each is not old and each.peer_address
        )
    return Diagnosis(conditions=conditions, name=own.name, path=path, address=own.peer_address, join=join)


def apply_policy(
    diagnosis: Diagnosis, disk: Disk, directory: DataDirectory | None = None
) -> FatalError | None:
    """Do what follows; return the error with which the replica ends, or None if it goes on.

    Args:
        folder: to remember there what others have said; None if its files are the trouble.

    Raises:
        Refused: the replica waits; the text says for what.
        DataFolderError: the disk failed.
    """
    disk_error: OSError | None = None
    for action, advice in diagnosis.actions():
        if action is Action.REJOIN and is_out_of_space(disk_error):
            continue  # with room, it can keep its folder; and a new one would need more
        try:
            match action:
                case Action.CONTINUE:
                    pass
                case Action.ACCEPT_LOSS:
                    SyncedMark(disk, diagnosis.path).remove()
                    logger.error("end_of_log_lost folder=%s", diagnosis.path)
                case Action.REPAIR_LOG:
                    assert diagnosis.intact_prefix is not None
                    repair_log(disk, diagnosis.path, diagnosis.intact_prefix, diagnosis.durable_mark)
                    logger.warning("damage_set_aside folder=%s/damaged", diagnosis.path)
                case Action.REJOIN if directory is not None:
                    return directory.prepare_rejoin(diagnosis.join)
                case Action.REJOIN:
                    mark_for_rejoin(disk, diagnosis.path, diagnosis.join)
                    logger.warning("folder_given_up folder=%s/given_up", diagnosis.path)
                    return RestartRequired(
                        f"replica {diagnosis.name!r} has moved its data folder to {diagnosis.path}/given_up, "
                        "and takes its old place"
                    )
                case Action.WAIT:
                    raise PeerRejected(advice)
                case Action.STOP:
                    error = DataDirectoryError(advice)
                    error.__cause__ = disk_error  # if that was for want of room, the process waits for some
                    return error
                case Action.STOP_PERMANENTLY:
                    return Excluded(advice, diagnosis.conditions)
                case Action.EXCLUDE:
                    assert directory is not None
                    directory.record_exclusion("" if Condition.REMOVED in diagnosis.conditions else advice)
                    return Excluded(advice, diagnosis.conditions)
            return None
        except OSError as problem:
            disk_error = problem
            logger.warning("folder_kept folder=%s error=%s", diagnosis.path, os_error_text(problem))
    raise AssertionError(f"the rule has no answer to {diagnosis}")
