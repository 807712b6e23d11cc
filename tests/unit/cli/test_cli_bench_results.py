"""The statistics and the output of `raftcoord bench`."""

from collections import Counter
from typing import Any

import pytest

from raftcoord import ObserveError
from raftcoord.cli.commands.bench import fsync_latencies, percentiles, print_results


def status(syncs: int, sync_s: float, uptime_s: float = 60) -> dict[str, Any]:
    counters = {"syncs": syncs, "sync_seconds": sync_s}
    return {"name": "r1", "role": "leader", "uptime_s": uptime_s, "counters": counters}


def test_bench_percentiles_weight_latencies_by_count() -> None:
    found = percentiles(Counter({9.0: 1, 1.0: 50, 3.0: 9, 2.0: 40}))
    assert found == {"p50_ms": 1, "p90_ms": 2, "p99_ms": 3, "max_ms": 9}
    assert set(percentiles(Counter({4.0: 1})).values()) == {4}


def test_bench_fsync_latency_covers_only_measured_run() -> None:
    [row] = fsync_latencies({"a:1": status(100, 9)}, {"a:1": status(600, 10, 65)})
    assert row == {"address": "a:1", "name": "r1", "role": "leader", "fsyncs": 500, "fsync_mean_ms": 2}


@pytest.mark.parametrize(
    ("first", "last"),
    [
        (status(1, 1), ObserveError("down")),
        (ObserveError("down"), status(9, 2)),
        (status(1, 1), status(1, 1)),
        (status(1, 1), status(9, 2, uptime_s=3)),
    ],
    ids=["stopped", "started", "idle", "restarted"],
)
def test_bench_fsync_latency_is_unknown_without_comparable_counters(first: object, last: object) -> None:
    [row] = fsync_latencies({"a:1": first}, {"a:1": last})
    assert (row["fsyncs"], row["fsync_mean_ms"]) == (None, None)


def test_bench_report_names_unreachable_replicas_and_client_cpu_bottleneck(
    capsys: pytest.CaptureFixture[str],
) -> None:
    phase = {"per_second": 1200, "p50_ms": 1, "p90_ms": 2, "p99_ms": 3, "max_ms": 9, "client_cpu": 0.5}
    replicas = fsync_latencies({"a:1": status(0, 0)}, {"a:1": status(500, 1), "b:1": ObserveError("down")})
    reads = phase | {"client_cpu": 1}
    print_results({"clients": 5, "value_bytes": 256, "writes": phase, "reads": reads, "replicas": replicas})
    assert [line.rstrip() for line in capsys.readouterr().out.splitlines()] == [
        "clients: 5   value size: 256 B",
        "",
        "phase   throughput  p50      p90      p99      max",
        "writes  1,200/s     1.00 ms  2.00 ms  3.00 ms  9.00 ms",
        "reads   1,200/s     1.00 ms  2.00 ms  3.00 ms  9.00 ms",
        "",
        "replica  role       fsyncs  mean fsync",
        "r1       leader     500     2.00 ms",
        "b:1      no status  -       -",
        "",
        "This command's own CPU limited the reads. To load the cluster fully, run several at once.",
    ]
