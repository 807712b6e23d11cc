"""The benchmark of restart time and memory, at a small size on real servers."""

import sys
from pathlib import Path

import pytest

from benchmarks.scenarios import stored_keys
from benchmarks.systems.etcd import ETCD
from benchmarks.systems.raftcoord_replicas import BLOCKING, RAFTCOORD

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="benchmarks run on Linux")]


def test_stored_keys_benchmark_reports_each_restart_and_each_server(tmp_path: Path) -> None:
    compared = [ETCD] if ETCD.version() else []
    restart, memory = stored_keys.measure(
        [RAFTCOORD, BLOCKING, *compared], keys=101, restarts=2, folder=tmp_path, say=print
    )
    assert restart.name == "101 keys: SIGKILL of all servers to the first write"
    assert memory.name == "101 keys: memory per server"
    for figure, count in (restart, 2), (memory, 3):
        counts = {name: len(series.values) for name, series in figure.systems.items()}
        assert counts == {system.name: count for system in (RAFTCOORD, *compared)}
    assert all(10 < megabytes < 1000 for megabytes in memory.values)
    assert not list(tmp_path.iterdir())
