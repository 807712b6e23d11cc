"""What a replica says of itself when an operator asks, at any moment.

Invariants of what is checked:
  1. It always answers, whatever is wrong with it, and in plain values.
  2. A leader soon says that it is ready if, and only if, it serves clients. Who is ready waits for nobody.
  3. Its indexes are in order: snapshot, applied, committed, last.
  4. Its metrics tell the same, and what they count never gets less.
"""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec
from typing import Any, Final

import msgspec

from raftcoord.server.replica import ReplicaServer
from raftcoord.testing.world.violation import Violation

_HAS_METRICS: Final = find_spec("prometheus_client") is not None
_encode: Final = msgspec.msgpack.Encoder().encode


def status_problems(name: str, server: ReplicaServer) -> Iterator[str]:
    """Ask a replica how it is; yield what may be so for a moment only. Raises Violation for the rest."""
    try:
        status = server.status()
        _encode(status)
    except Exception as error:
        raise Violation("how a replica is", f"{name} cannot tell: {error!r}") from error
    indexes = [status[f"{what}_index"] for what in ("snapshot", "applied", "commit", "last")]
    if indexes != sorted(indexes):
        raise Violation("how a replica is", f"{name} has the indexes {indexes}")
    if status["role"] == "leader" and status["ready"] != server.gateway.is_serving:
        yield "says that it is ready, and serves nobody" if status["ready"] else "serves, and does not say so"
    if status["ready"] and status["missing"]:
        yield f"says that it is ready, and waits for {status['missing']}"


def check_metrics(name: str, server: ReplicaServer, previous_values: dict[Any, float]) -> None:
    """Collect the metrics of a replica, if the packages for that are installed.

    Args:
        seen: what its process has counted before; gets what it counts now.

    Raises:
        Violation: they are wrong.
    """
    if not _HAS_METRICS:
        return
    from raftcoord.server.ops.prometheus import ReplicaCollector

    status = server.status()
    samples = [each for family in ReplicaCollector(server.observe, "/").collect() for each in family.samples]
    for sample in samples:
        key = sample.name, *sample.labels.values()
        if sample.name.endswith(("_total", "_count", "_bucket")):
            if sample.value < previous_values.get(key, 0):
                raise Violation("how a replica is", f"{name} counts {sample}, and had {previous_values[key]}")
            previous_values[key] = sample.value
        status_value = status.get(sample.name.removeprefix("raftcoord_"))
        if not sample.labels and type(status_value) is int and status_value != sample.value:
            raise Violation("how a replica is", f"{name} has {sample}, and says {status_value} in its status")
