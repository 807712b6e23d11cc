"""Checks on a replica's status report and metrics, which an operator may request at any time.

Checked invariants:
  1. A replica always reports its status, in serializable values, whatever has failed.
  2. A leader soon reports ready if and only if it serves clients. A ready replica reports no missing peers.
  3. The reported indexes are ordered: snapshot <= applied <= commit <= last.
  4. The metrics agree with the status, and counters never decrease.
"""

from collections.abc import Iterator
from importlib.util import find_spec
from typing import Any, Final

import msgspec

from raftcoord.server.replica import ReplicaServer
from raftcoord.testing.world.violation import Violation

_HAS_METRICS: Final = find_spec("prometheus_client") is not None
_encode: Final = msgspec.msgpack.Encoder().encode


def status_problems(name: str, server: ReplicaServer) -> Iterator[str]:
    """Yield status inconsistencies that are allowed briefly. Raises Violation for any others."""
    try:
        status = server.status()
        _encode(status)
    except Exception as error:
        raise Violation("status is available", f"{name} cannot report its status: {error!r}") from error
    indexes = [status[f"{what}_index"] for what in ("snapshot", "applied", "commit", "last")]
    if indexes != sorted(indexes):
        raise Violation("status is available", f"{name} reports indexes out of order: {indexes}")
    if status["role"] == "leader" and status["ready"] != server.frontend.is_serving:
        yield "reports ready but is not serving" if status["ready"] else "is serving but not ready"
    if status["ready"] and status["missing"]:
        yield f"reports ready but waits for {status['missing']}"


def check_metrics(name: str, server: ReplicaServer, previous_values: dict[Any, float]) -> None:
    """Collect and check a replica's metrics. Does nothing if `prometheus_client` is not installed.

    Args:
        previous_values: the last counter values of this process; updated in place.

    Raises:
        Violation: a counter decreased, or a metric contradicts the status.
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
                raise Violation(
                    "status is available", f"{name}: {sample} decreased from {previous_values[key]}"
                )
            previous_values[key] = sample.value
        status_value = status.get(sample.name.removeprefix("raftcoord_"))
        if not sample.labels and type(status_value) is int and status_value != sample.value:
            raise Violation(
                "status is available", f"{name} exports {sample}, but its status has {status_value}"
            )
