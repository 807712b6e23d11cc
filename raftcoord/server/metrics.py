"""In-memory counters of a replica, cheap enough to update on the hot path.

`server/ops/prometheus.py` and the status request name and format the values when they read them.
"""

from collections import defaultdict
from typing import Any, Final

from raftcoord.protocol.operation import Operation
from raftcoord.runtime.histogram import LATENCY_S_BOUNDS, Histogram

BATCH_SIZE_BOUNDS: Final = (1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1000.0)


class Metrics:
    """A replica's client-facing counters and histograms.

    Attributes:
        operations: responses by operation type and result code. Long polls ("follow") and stale reads
            ("look") count as the operations that they carry; other control requests are not counted.
        comparisons: corruption checks by outcome. Each replica counts the checks that it took part in, and
            the leader also counts checks that reached no quorum.
    """

    __slots__ = (
        "batch_commands",
        "bytes_received",
        "bytes_sent",
        "commit_latency_s",
        "comparisons",
        "connections_accepted",
        "operations",
        "rejected",
        "sessions_expired",
    )

    def __init__(self) -> None:
        self.operations: defaultdict[tuple[type[Operation[Any]], int], int] = defaultdict(int)
        self.rejected: defaultdict[str, int] = defaultdict(int)
        self.comparisons: defaultdict[str, int] = defaultdict(int)
        self.batch_commands = Histogram(BATCH_SIZE_BOUNDS)
        self.commit_latency_s = Histogram(LATENCY_S_BOUNDS)
        self.connections_accepted = 0
        self.sessions_expired = 0
        self.bytes_received = 0
        self.bytes_sent = 0

    def __repr__(self) -> str:
        return f"<Metrics operations={sum(self.operations.values())} rejected={dict(self.rejected)}>"

    def as_counters(self) -> dict[str, float]:
        """Return the counters as a flat dict for the status response."""
        counters: dict[str, float] = {
            "operations": sum(self.operations.values()),
            "batches": sum(self.batch_commands.counts),
            "commands": int(self.batch_commands.total),
            "connections_accepted": self.connections_accepted,
            "sessions_expired": self.sessions_expired,
            "bytes_received": self.bytes_received,
            "bytes_sent": self.bytes_sent,
        }
        for reason, count in self.rejected.items():
            counters[f"rejected_{reason}"] = count
        for outcome, count in self.comparisons.items():
            counters[f"comparisons_{outcome}"] = count
        return counters
