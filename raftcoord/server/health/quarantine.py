"""Quarantine: marks the data directory of a replica that failed the corruption check.

Invariants:
  1. A marked directory is never served from again, because its snapshots may hold the diverged state.
  2. Nothing else in the directory is changed, so that it can be examined.
"""

from raftcoord.runtime import Disk
from raftcoord.storage.data_directory import QUARANTINE_FILE, Excluded
from raftcoord.storage.eligibility import Condition, Diagnosis
from raftcoord.storage.metadata_file import replace_file
from raftcoord.storage.space_reserve import ReservedDisk, journal_reserve


def check_not_diverged(disk: Disk, data_dir: str, name: str, address: str) -> None:
    """Raise Excluded if the data directory is quarantined."""
    if disk.exists(f"{data_dir}/{QUARANTINE_FILE}"):
        raise _divergence_error(data_dir, name, address)


def record_divergence(disk: Disk, data_dir: str, name: str, address: str, number: int) -> Excluded:
    """Durably record that the state diverged in check `number`, and return the error to stop with.

    Args:
        address: this replica's peer address.
    """
    path = f"{data_dir}/{QUARANTINE_FILE}"
    text = f"The state of {name} differed from that of a majority in comparison {number}.\n"
    # The replica is about to stop, so the marker may use the journal's reserved space.
    reserved = ReservedDisk(disk, journal_reserve(disk, data_dir))
    try:
        replace_file(reserved, path, text.encode())
    except OSError as error:
        problem = f". Do not restart it: {path} could not be written ({error})"
        return _divergence_error(data_dir, name, address, problem)
    return _divergence_error(data_dir, name, address)


def _divergence_error(data_dir: str, name: str, address: str, problem: str = "") -> Excluded:
    diagnosis = Diagnosis(conditions=Condition.DIVERGED, name=name, path=data_dir, address=address)
    return Excluded(diagnosis.advice + problem, diagnosis.conditions)
