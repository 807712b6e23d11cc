"""The benchmarks of a slow disk and of CPU-bound threads, with short windows on real servers."""

import shutil
import sys
from pathlib import Path

import pytest

from benchmarks import page
from benchmarks.harness import report
from benchmarks.scenarios import slow_sync, switch_interval
from benchmarks.systems.raftcoord_replicas import BLOCKING, RAFTCOORD

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="benchmarks run on Linux")]


def test_slow_sync_benchmark_delays_syncs_or_says_that_strace_is_missing(tmp_path, monkeypatch):
    monkeypatch.setattr(slow_sync, "CONNECTIONS", 2)
    said = []
    figures = slow_sync.measure(
        {slow_sync.SECTION}, [RAFTCOORD, BLOCKING], rounds=1, seconds=0.3, folder=tmp_path, say=said.append
    )
    values = {figure.name: figure.value for figure in figures}
    if shutil.which("strace") is None:
        assert (values, "apt-get install strace" in said[0]) == ({}, True)
    else:
        assert values["a 300 B sync, with the delay"] >= slow_sync.DELAY_MS
        assert values["256 B writes, 1 connection, median"] >= slow_sync.DELAY_MS
    assert not list(tmp_path.iterdir())


def test_switch_interval_benchmark_fills_its_table_and_restores_the_interval(tmp_path):
    interval_s = sys.getswitchinterval()
    figures = list(
        switch_interval.measure({switch_interval.SECTION}, rounds=1, seconds=0.1, folder=tmp_path, say=print)
    )
    assert sys.getswitchinterval() == interval_s
    sizing = Path(shutil.copy(page.DOCS / "operations" / "sizing.md", tmp_path))
    page.write([report.save_and_announce(figures, "", path=tmp_path / "result.json")], [sizing])
    text = sizing.read_text("utf-8")
    assert "| switch interval | 5 ms (default) | 0.5 ms | ratio |" in text
    assert len(figures) == 3
    for figure in figures:
        assert f"| {figure.name} | {report.number(figure.value, '/s')} |" in text
