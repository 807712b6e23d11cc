"""Reference model of the leader's cluster-wide operations, which concern no object."""

from typing import Any

from raftcoord.protocol.cluster import BeginCluster, BeginComparison, EndComparison, NoteBackup, RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import LeaderOperation
from simulator.faults.mixed_versions import Mark
from simulator.model.store import OperationResult


class ClusterModel:
    """The cluster version, and counts of corruption checks and marks."""

    operations = frozenset({BeginCluster, RaiseVersion, BeginComparison, EndComparison, NoteBackup, Mark})

    def __init__(self) -> None:
        self.version = 1
        self.comparisons = 0
        self.agreements = 0
        self.marks = 0

    def __repr__(self) -> str:
        return f"<ClusterModel version={self.version} comparisons={self.comparisons}>"

    def event_counts(self) -> dict[str, int]:
        """Return the number of marks and of `EndComparison` entries, for the run's summary."""
        return {"marked": self.marks, "agreed": self.agreements}

    def apply(self, operation: LeaderOperation[Any]) -> OperationResult:
        """Apply an operation and return its expected result."""
        if isinstance(operation, RaiseVersion):
            self.version = max(self.version, operation.version)
            return Code.OK, self.version
        if isinstance(operation, BeginComparison):
            self.comparisons += 1
            return Code.OK, self.comparisons
        if isinstance(operation, Mark):
            self.marks += 1
            return Code.OK, self.marks
        if isinstance(operation, BeginCluster | NoteBackup):
            return Code.OK, None
        self.agreements += 1
        return Code.OK, None
