"""The work queue benchmark, at a small size on real servers. It includes the installed peers."""

import sys
from itertools import combinations

import pytest

from benchmarks import page
from benchmarks.systems import rabbitmq
from benchmarks.systems.nats_server import NATS
from benchmarks.tasks import queues

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="benchmarks run on Linux")]


def test_queue_benchmark_refills_the_queue_and_reports_each_round(tmp_path):
    result = tmp_path / "result.json"
    sizes = ["--rounds=2", "--seconds=0.2", "--jobs=1000"]
    queues.main(["--only", "prefetch", "cumulative", *sizes, f"--data-dir={tmp_path}", f"--json={result}"])
    _, (figure, cumulative, _) = page.read([result])[queues.SECTION]
    assert cumulative.values == figure.values
    assert list(cumulative.others) == ["RabbitMQ"] * rabbitmq.is_installed()
    assert list(figure.others) == [*cumulative.others, *["nats", "nats-lazy"] * bool(NATS.version())]
    rounds = [series.values for each in (figure, cumulative) for series in each.systems.values()]
    assert all(len(values) == 2 and min(values) > 0 for values in rounds)
    assert list(tmp_path.iterdir()) == [result]


@pytest.mark.parametrize(
    ("setup", "same"),
    [
        (queues.Workload.setup, ("prefetch", "cumulative")),
        (queues.Workload.amqp_setup, ("loop", "ack-with-next")),
    ],
)
def test_queue_benchmark_shares_a_measurement_only_between_equal_setups(setup, same):
    setups = {name: setup(workload) for name, workload in queues.WORKLOADS.items()}
    assert [(a, b) for a, b in combinations(setups, 2) if setups[a] == setups[b]] == [same]
