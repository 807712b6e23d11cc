"""Carries out the data directory policy of `eligibility.py`: continue, repair, rejoin, wait or stop.

Invariants:
  1. A decision that must outlive the process is durable before the replica acts on it or reports it.
"""

import logging

from raftcoord.members.peer_hello import PeerRejected
from raftcoord.runtime import Disk
from raftcoord.storage.data_directory import DataDirectory, DataDirectoryError, Excluded, RestartRequired
from raftcoord.storage.eligibility import Action, Condition, Diagnosis
from raftcoord.storage.errors import FatalError, os_error_text
from raftcoord.storage.journal.owner_tag import tagged_salt
from raftcoord.storage.rejoin import mark_for_rejoin
from raftcoord.storage.repair import repair_log
from raftcoord.storage.space_reserve import is_out_of_space

logger = logging.getLogger(__name__)

_LOSS_ACCEPTED = (
    "the latest writes may be lost, and no other replica has a copy; continuing without them, and ending all "
    "sessions"
)
_REJOINS = "this replica rejoins as a new member, automatically if a quorum of the others is running"


def apply_policy(
    diagnosis: Diagnosis, disk: Disk, directory: DataDirectory | None = None
) -> FatalError | None:
    """Carry out the first action in `POLICY` that matches the diagnosis.

    If an action fails with an I/O error, try the next matching action.

    Args:
        directory: the open data directory, in which decisions are recorded; None if it is corrupt.

    Returns:
        The error that stops or restarts the replica; None if it can continue.

    Raises:
        PeerRejected: the replica must wait. The message says for what.
        DataDirectoryError: the disk failed.
    """
    disk_error: OSError | None = None
    for action, advice in diagnosis.actions():
        if action is Action.REJOIN and is_out_of_space(disk_error):
            continue  # freeing space would save this directory, and a rejoin needs even more
        try:
            match action:
                case Action.CONTINUE:
                    pass
                case Action.ACCEPT_LOSS:  # needs the state machine, so `raft/lost_tail.py` does the work
                    logger.error("end_of_log_lost folder=%s text=%r", diagnosis.path, _LOSS_ACCEPTED)
                case Action.REPAIR_LOG:
                    _repair(diagnosis, disk)
                case Action.REJOIN if directory is not None:
                    return directory.prepare_rejoin(diagnosis.join)
                case Action.REJOIN:
                    mark_for_rejoin(disk, diagnosis.path, diagnosis.join)
                    logger.warning("folder_given_up folder=%s/given_up text=%r", diagnosis.path, _REJOINS)
                    return RestartRequired(
                        f"replica {diagnosis.name!r} will archive its data directory in "
                        f"{diagnosis.path}/given_up and rejoin as a new member"
                    )
                case Action.WAIT:
                    raise PeerRejected(advice)
                case Action.STOP:
                    error = DataDirectoryError(advice)
                    error.__cause__ = disk_error  # if the disk was full, the process waits for space
                    return error
                case Action.STOP_PERMANENTLY:
                    return Excluded(advice, diagnosis.conditions)
                case Action.EXCLUDE:
                    assert directory is not None
                    # Persist the exclusion: after a restart, the peers that know of it may be unreachable,
                    # and the replica would serve again (invariant 1).
                    reason = "" if Condition.REMOVED in diagnosis.conditions else advice
                    directory.record_exclusion(reason, diagnosis.commit_index)
                    return Excluded(advice, diagnosis.conditions)
            return None
        except OSError as problem:
            disk_error = problem
            logger.warning("folder_kept folder=%s error=%s", diagnosis.path, os_error_text(problem))
    raise AssertionError(f"no policy rule matches {diagnosis}")


def _repair(diagnosis: Diagnosis, disk: Disk) -> None:
    assert diagnosis.log_end is not None
    repair_log(
        disk,
        diagnosis.path,
        diagnosis.log_end,
        has_intact_snapshot=diagnosis.has_intact_snapshot,
        salt=tagged_salt(diagnosis.identity),
    )
    logger.warning("damage_set_aside folder=%s/damaged", diagnosis.path)
