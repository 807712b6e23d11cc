"""Applies cluster-wide operations: bootstrap, upgrades, corruption checks, backup records and the epoch.

Invariants:
  1. Results and metadata are identical on every replica. Whether a replica participates in a corruption check
     affects nothing in its snapshots.
"""

from collections.abc import Callable, Generator, Mapping
from typing import Any

from raftcoord.machine.context import Context
from raftcoord.machine.outcome import DONE, OK, HashCheckFinished, HashCheckStarted, Result
from raftcoord.protocol.cluster import (
    BeginCluster,
    BeginComparison,
    EndComparison,
    NoteBackup,
    RaiseVersion,
    SetEpoch,
    SetEpochRange,
)
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.versions import Release


class MachineError(Exception):
    """This release cannot apply a log entry, so the replica must stop."""


class ClusterOperations:
    """Handlers for the operations in `protocol/cluster.py`.

    Args:
        run: returns the run id of this process.
        freeze: starts a snapshot.
    """

    def __init__(
        self,
        context: Context,
        release: Release,
        *,
        run: Callable[[], int],
        freeze: Callable[[], Generator[bytes]],
    ) -> None:
        self._context, self._release = context, release
        self._run_id, self._begin_snapshot = run, freeze

    @property
    def handlers(self) -> Mapping[type[Operation[Any]], Callable[[Any], Result]]:
        return {
            RaiseVersion: self._raise_version,
            BeginComparison: self._begin_comparison,
            EndComparison: self._end_comparison,
            BeginCluster: self._begin_cluster,
            NoteBackup: self._record_backup,
            SetEpoch: self._set_epoch,
            SetEpochRange: self._set_epoch_range,
        }

    def __repr__(self) -> str:
        return f"<ClusterOperations version={self._context.version} {self._release!r}>"

    def _raise_version(self, operation: RaiseVersion) -> Result:
        if operation.version > self._release.max_version:
            raise MachineError(self._release.upgrade_message(operation.release, operation.version))
        version = max(self._context.version, operation.version)
        self._context.metadata["version"] = version
        return OK, version

    def _begin_comparison(self, operation: BeginComparison) -> Result:
        context = self._context
        number = context.metadata["comparisons"] = context.metadata.get("comparisons", 0) + 1
        if self._run_id() in operation.runs:
            # Only one snapshot can be in progress, so a replica that is writing one skips the check.
            slices = self._begin_snapshot() if context.cow.is_at_rest else None
            context.applied.hash_checks.append(HashCheckStarted(number, slices))
        return OK, number

    def _end_comparison(self, operation: EndComparison) -> Result:
        self._context.applied.hash_checks.append(
            HashCheckFinished(operation.number, operation.digest, operation.different)
        )
        return DONE

    def _begin_cluster(self, operation: BeginCluster) -> Result:
        self._context.metadata.setdefault("identity", operation.identity)
        self._context.number = max(self._context.number, operation.number)
        return DONE

    def _record_backup(self, operation: NoteBackup) -> Result:
        facts, taken_ms = self._context.metadata, max(0, self._context.now_ms - operation.ago_ms)
        facts["backup_ms"] = max(facts.get("backup_ms", 0), taken_ms)
        return DONE

    def _set_epoch(self, operation: SetEpoch) -> Result:
        context = self._context
        before_ms = context.metadata.pop("epoch_ms_max", context.metadata.get("epoch_ms"))
        if operation.after_outage and before_ms is not None and operation.epoch_ms > before_ms:
            context.metadata["outages_ms"] = context.outages_ms + operation.epoch_ms - before_ms
        context.metadata["epoch_ms"] = operation.epoch_ms
        return DONE

    def _set_epoch_range(self, operation: SetEpochRange) -> Result:
        result = self._set_epoch(operation)
        self._context.metadata["epoch_ms_max"] = operation.epoch_ms_max
        return result
