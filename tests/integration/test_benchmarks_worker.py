"""The benchmark of `work` and `claims`, at a small size on real replicas."""

import sys

import pytest

from benchmarks import page
from benchmarks.tasks import worker, worker_command

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="benchmarks run on Linux")]


def test_worker_benchmark_reports_both_forms_for_each_round(tmp_path):
    result = tmp_path / "result.json"
    sizes = ["--rounds=2", "--seconds=0.1", "--jobs=300"]
    worker.main(["--only", "one", "waiting", *sizes, f"--data-dir={tmp_path}", f"--json={result}"])
    _, figures = page.read([result])[worker.SECTION]
    assert [len(figure.ratios("claims")) for figure in figures] == [2, 2]
    assert all(min(figure.details[form].values()) > 0 for figure in figures for form in worker.FORMS)
    assert list(tmp_path.iterdir()) == [result]


def test_worker_command_benchmark_reports_its_ratio_to_work(tmp_path):
    result = tmp_path / "result.json"
    sizes = ["--rounds=1", "--jobs=400"]
    worker_command.main(["--only", "one", "asyncio", *sizes, f"--data-dir={tmp_path}", f"--json={result}"])
    _, figures = page.read([result])[worker_command.SECTION]
    assert [len(figure.ratios("work")) for figure in figures] == [1, 1]
