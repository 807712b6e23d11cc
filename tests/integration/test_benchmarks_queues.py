"""The work queue benchmark, at a small size on real servers. It includes RabbitMQ where that is installed."""

import sys

import pytest

from benchmarks import page
from benchmarks.systems import rabbitmq
from benchmarks.tasks import queues

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="benchmarks run on Linux")]


def test_queue_benchmark_refills_the_queue_and_reports_each_round(tmp_path):
    result = tmp_path / "result.json"
    sizes = ["--rounds=2", "--seconds=0.2", "--jobs=1000"]
    queues.main(["--only=cumulative", *sizes, f"--data-dir={tmp_path}", f"--json={result}"])
    _, (figure,) = page.read([result])[queues.SECTION]
    assert list(figure.others) == ["RabbitMQ"] * rabbitmq.is_installed()
    assert all(len(series.values) == 2 and min(series.values) > 0 for series in figure.systems.values())
    assert list(tmp_path.iterdir()) == [result]
