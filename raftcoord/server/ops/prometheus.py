"""The metrics of one replica in Prometheus' terms. Needs prometheus_client; nothing else imports it.

Values are read only when Prometheus asks, so that counting stays as cheap as in `metrics.py`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import name_of
from raftcoord.raft.interface import EngineStatus, Role
from raftcoord.runtime.histogram import Histogram
from raftcoord.server.ops.status import Observation
from raftcoord.version import __version__

_PREFIX = "raftcoord_"
_ENGINE_GAUGES: tuple[tuple[str, str], ...] = (
    ("term", "Current term."),
    ("first_index", "Index of the first entry in the log."),
    ("last_index", "Index of the last entry in the log."),
    ("commit_index", "Index up to which entries are known to be committed."),
    ("applied_index", "Index up to which entries are applied."),
    ("snapshot_index", "Index of the newest snapshot."),
    ("log_bytes", "Bytes of commands in the log."),
    ("behind", "Entries that this replica lacks of those that its leader had committed a second ago."),
)
_ENGINE_COUNTERS: dict[str, str] = {
    "disk_checks": "Rounds in which this replica read all of its files again from the disk.",
    "disk_damages": "Damaged files that these rounds found.",
    "peers_refused": "Connections of peers that this replica refused.",
    "pre_votes_started": "How often this replica asked whether it could win an election.",
    "read_rounds": "Rounds of heartbeats that reads waited for.",
    "snapshot_seconds": "Time spent on snapshots.",
    "snapshots_written": "Snapshots written.",
    "sync_seconds": "Time spent on syncing the log to disk.",
    "syncs": "Syncs of the log to disk.",
}


class ReplicaCollector(Collector):
    """Collects from one replica.

    Args:
        data_dir: its folder.
    """

    def __init__(self, observe: Callable[[], Observation], data_dir: str) -> None:
        self._observe, self._data_dir = observe, data_dir

    def __repr__(self) -> str:
        return f"<ReplicaCollector {self._observe!r}>"

    def collect(self) -> Iterator[Metric]:
        """Yield every metric family."""
        observation = self._observe()
        yield from _engine_families(observation.engine)
        yield from _machine_families(observation)
        yield from _gateway_families(observation)
        yield from _disk_families(observation, self._data_dir)
        yield _certificate_family(observation)
        yield from _queue_families(observation)
        yield from _schedule_families(observation)


def _disk_families(observation: Observation, data_dir: str) -> Iterator[Metric]:
    try:
        disk = os.statvfs(data_dir)
    except OSError:  # it has gone, which the replica itself reports
        return
    yield _gauge("disk_bytes", "Size of the disk with the data.", disk.f_blocks * disk.f_frsize)
    yield _gauge("disk_free_bytes", "What is free on it for this replica.", disk.f_bavail * disk.f_frsize)
    quarantined = len(observation.operator_warnings.quarantined)
    yield _gauge(
        "disk_set_aside", "Whether its folder has `damaged` or `given_up`: how many of them.", quarantined
    )


def _certificate_family(observation: Observation) -> Metric:
    text = "Time until the certificates in a file end that this replica uses, by the setting with its name."
    left_s = GaugeMetricFamily(_PREFIX + "certificate_left_seconds", text, labels=["setting"])
    for file in observation.operator_warnings.certificates:
        left_s.add_metric([file.setting], file.at_s - observation.operator_warnings.now_s)
    return left_s


def _queue_families(observation: Observation) -> Iterator[Metric]:
    items, idle_s = (
        GaugeMetricFamily(_PREFIX + name, text, labels=["queue"])
        for name, text in (
            ("queue_items", "Items that wait in a queue which `metrics_queues` names."),
            ("queue_idle_seconds", "Time since one of them was taken; 0 if none waits."),
        )
    )
    for queue in observation.queues():
        items.add_metric([queue.name], queue.items)
        idle_s.add_metric([queue.name], queue.idle_s)
    yield from (items, idle_s)


def _schedule_families(observation: Observation) -> Iterator[Metric]:
    text = "Due times of all schedules that got no item, such as while the one before still waited."
    yield CounterMetricFamily(_PREFIX + "schedule_times_missed", text, value=observation.schedules_missed)
    blocked, late_s = (
        GaugeMetricFamily(_PREFIX + name, text)
        for name, text in (
            ("schedules_prevented", "Schedules that are due, and put nothing, on the leader."),
            ("schedules_late_seconds", "For how long the longest of them has been due, on the leader."),
        )
    )
    if observation.lateness is not None:
        blocked.add_metric([], observation.lateness.blocked)
        late_s.add_metric([], observation.lateness.late_s)
    yield from (blocked, late_s)


def _machine_families(observation: Observation) -> Iterator[Metric]:
    release = GaugeMetricFamily(_PREFIX + "release", "1 for the release that runs.", labels=["release"])
    release.add_metric([__version__], 1)
    yield release
    yield _gauge("cluster_version", "The version of the cluster.", observation.cluster_version)
    yield _gauge(
        "cluster_version_max", "The newest one that this release knows.", observation.cluster_version_max
    )
    counts = observation.counts()
    yield _gauge("sessions", "Live sessions.", counts.pop("sessions"))
    yield _gauge("waiters", "Calls that wait in the store.", counts.pop("waiters"))
    usage = observation.quota_usage
    yield _gauge("store_bytes", "How much the store holds.", usage.store_bytes)
    yield _gauge("store_max_bytes", "The limit of the store, on the leader.", usage.store_bytes_max)
    yield _gauge("store_fullness", "1 while it refuses data, 2 while it refuses locks, too.", usage.fullness)
    has_room = int(observation.disk_has_room)
    text = "Age of the newest backup, on the leader."
    backup = GaugeMetricFamily(_PREFIX + "backup_ago_seconds", text)
    if observation.backup_ago_s is not None:
        backup.add_metric([], observation.backup_ago_s)
    yield backup
    text = "1 while `raftcoord auth observe` lets everybody in."
    yield _gauge("observed", text, int(observation.access == "observed"))
    yield _gauge("disk_has_room", "1 while the disk has room for the next snapshot.", has_room)
    family = GaugeMetricFamily(_PREFIX + "objects", "What the store holds, by kind.", labels=["kind"])
    for kind, count in counts.items():
        family.add_metric([kind], count)
    yield family


def _gateway_families(observation: Observation) -> Iterator[Metric]:
    metrics = observation.metrics
    yield _gauge("connections", "Open client connections.", observation.connections)
    operations = CounterMetricFamily(
        _PREFIX + "operations",
        "Operations answered, by operation and code.",
        labels=["operation", "code"],
    )
    counts = {(name_of(kind), _code_label(code)): count for (kind, code), count in metrics.operations.items()}
    for labels, count in sorted(counts.items()):
        operations.add_metric(labels, count)
    yield operations
    rejected = CounterMetricFamily(
        _PREFIX + "rejected", "Clients that broke the protocol, by reason.", labels=["reason"]
    )
    for reason, count in sorted(metrics.rejected.items()):
        rejected.add_metric([reason], count)
    yield rejected
    comparisons = CounterMetricFamily(
        _PREFIX + "comparisons", "Comparisons of the replicas' states, by outcome.", labels=["outcome"]
    )
    for outcome in ("same", "different", "too_few"):
        comparisons.add_metric([outcome], metrics.comparisons[outcome])
    yield comparisons
    for name, text, value in (
        ("connections_accepted", "Client connections accepted.", metrics.connections_accepted),
        ("sessions_expired", "Sessions that expired while this replica led.", metrics.sessions_expired),
        ("client_received_bytes", "Bytes received from clients.", metrics.bytes_received),
        ("client_sent_bytes", "Bytes sent to clients.", metrics.bytes_sent),
        (
            "refusals",
            "Clients and calls that were refused because no token permits them.",
            observation.denials_total,
        ),
    ):
        yield CounterMetricFamily(_PREFIX + name, text, value=value)
    yield _histogram("batch_commands", "Commands in one log entry.", metrics.batch_commands)
    yield _histogram("commit_latency_seconds", "From proposal to result.", metrics.commit_latency_s)


def make_registry(observe: Callable[[], Observation], data_dir: str) -> CollectorRegistry:
    """Return a registry of its own for one replica: several may live in one process."""
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(ReplicaCollector(observe, data_dir))
    return registry


def _engine_families(status: EngineStatus) -> Iterator[Metric]:
    for attribute, text in _ENGINE_GAUGES:
        yield _gauge(attribute, text, getattr(status, attribute))
    role = GaugeMetricFamily(_PREFIX + "role", "1 for the role this replica has.", labels=["role"])
    for each in Role:
        role.add_metric([each.value], 1 if status.role is each else 0)
    yield role
    if status.disk_checked_ago_s is not None:
        text = "Time since this replica has read all of its files again."
        yield _gauge("disk_checked_ago_seconds", text, status.disk_checked_ago_s)
    yield _gauge("ready_leader", "1 while this replica serves sessions.", int(status.ready))
    yield _gauge("has_leader", "1 while this replica knows a leader.", int(status.leader is not None))
    connected = GaugeMetricFamily(_PREFIX + "peer_connected", "1 while connected.", labels=["peer"])
    for peer in status.peers:
        connected.add_metric([peer.id or peer.name], int(peer.connected))
    yield connected
    for name, value in sorted(status.counters.items()):
        text = _ENGINE_COUNTERS.get(name, f"Engine counter {name}.")
        yield CounterMetricFamily(_PREFIX + name, text, value=value)
        yield _gauge(
            "engine_" + name, f"The same as `{_PREFIX}{name}_total`, as release 0.1.0 names it.", value
        )
    yield _histogram("sync_duration_seconds", "Time of each sync of the log to disk.", status.sync_s)


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(_PREFIX + name, text, value=value)


def _histogram(name: str, text: str, histogram: Histogram) -> Metric:
    return HistogramMetricFamily(
        _PREFIX + name, text, buckets=histogram.cumulative(), sum_value=histogram.total
    )


def _code_label(code: int) -> str:
    try:
        return Code(code).name.lower()
    except ValueError:
        return str(code)
