"""Remembers in the data folder that this replica's state differed from that of the others.

Invariants:
  1. A folder with this record is never served from again: its snapshots may hold the wrong state.
  2. Nothing else in the folder changes, so that it can be examined.
"""

from __future__ import annotations

from raftcoord.runtime import Disk
from raftcoord.storage.data_directory import QUARANTINE_FILE, Excluded
from raftcoord.storage.eligibility import Condition, Diagnosis
from raftcoord.storage.metadata_file import replace_file
from raftcoord.storage.space_reserve import ReservedDisk, journal_reserve


def check_not_diverged(disk: Disk, data_dir: str, name: str, address: str) -> None:
    """Raise Excluded if the replica with this folder has stopped because its state differed."""
    if disk.exists(f"{data_dir}/{QUARANTINE_FILE}"):
        raise _divergence_error(data_dir, name, address)


def record_divergence(disk: Disk, data_dir: str, name: str, address: str, number: int) -> Excluded:
    """Record durably that the state differed in a comparison; return the error with which to stop.

    Args:
        address: where other replicas reach this one.
    """
    path = f"{data_dir}/{QUARANTINE_FILE}"
    text = f"The state of {name} differed from that of a majority in comparison {number}.\n"
    # The replica ends now, and needs no room for its log any more.
    reserved = ReservedDisk(disk, journal_reserve(disk, data_dir))
    try:
        replace_file(reserved, path, text.encode())
    except OSError as error:
        problem = f". Do not start it again: {path} could not be written ({error})"
        return _divergence_error(data_dir, name, address, problem)
    return _divergence_error(data_dir, name, address)


def _divergence_error(data_dir: str, name: str, address: str, problem: str = "") -> Excluded:
    diagnosis = Diagnosis(conditions=Condition.DIVERGED, name=name, path=data_dir, address=address)
    return Excluded(diagnosis.advice + problem, diagnosis.conditions)
