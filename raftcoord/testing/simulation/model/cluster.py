"""What the leader's operations on the whole cluster mean: the part of the model that is about no object."""

from __future__ import annotations

from typing import Any

from raftcoord.protocol.cluster import BeginCluster, BeginComparison, EndComparison, NoteBackup, RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import LeaderOperation
from raftcoord.testing.simulation.faults.mixed_versions import Mark
from raftcoord.testing.simulation.model.store import OperationResult


class ClusterModel:
    """The facts that hold for the cluster."""

    operations = frozenset({BeginCluster, RaiseVersion, BeginComparison, EndComparison, NoteBackup, Mark})

    def __init__(self) -> None:
        self.version = 1
        self.comparisons = 0
        self.agreements = 0
        self.marks = 0

    def __repr__(self) -> str:
        return f"<ClusterModel version={self.version} comparisons={self.comparisons}>"

    def event_counts(self) -> dict[str, int]:
        """Return how often the log changed something for the whole cluster."""
        return {"marked": self.marks, "agreed": self.agreements}

    def apply(self, operation: LeaderOperation[Any]) -> OperationResult:
        """Return what an operation answers."""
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
