"""The work queue benchmark, at a small size on real servers. It includes the installed peers."""

import sys
from dataclasses import replace

import pytest

if sys.platform != "linux":
    pytest.skip("only Linux runs the benchmarks", allow_module_level=True)

from benchmarks import page
from benchmarks.tasks import queues


@pytest.mark.slow
def test_queue_benchmark_runs_and_verifies_every_workload(tmp_path, monkeypatch):
    for name, workload in queues.WORKLOADS.items():
        monkeypatch.setitem(queues.WORKLOADS, name, replace(workload, processes=(2,)))
    result = tmp_path / "result.json"
    queues.main(["--rounds=2", "--seconds=0.05", "--jobs=500", f"--data-dir={tmp_path}", f"--json={result}"])
    assert list(tmp_path.iterdir()) == [result]
    _, figures = page.read([result])[queues.SECTION]
    rounds = [series.values for figure in figures for series in figure.systems.values()]
    assert all(len(values) == 2 and min(values) > 0 for values in rounds)
    has_sql, has_rabbitmq, has_nats = (reason is None for reason in queues.skip_reasons().values())
    sql, library = ["PostgreSQL"] * has_sql, ["PgQueuer"] * has_sql
    brokers = ["RabbitMQ"] * has_rabbitmq + ["nats", "nats-lazy"] * has_nats
    everything = sql + library + brokers
    others = [everything, *[sql + brokers] * 3, *[sql + library] * 3, everything, everything, sql, sql]
    assert [list(figure.others) for figure in figures] == others
    assert figures[1].others == figures[3].others  # one measurement serves all of raftcoord's forms


@pytest.mark.parametrize(
    ("workload", "good", "bad", "stored"),
    [
        ("put", [1, 2], [1, 2, 3], {"backlog": 0, "jobs": 2, "counter": 0}),
        ("add", [2, 1], [1, 1], {"backlog": 0, "jobs": 0, "counter": 2}),
        ("one", [0, 1], [0, 0], {"backlog": 5, "jobs": 3, "counter": 0}),
        ("one", [0, 1], [0], {"backlog": 5, "jobs": 3, "counter": 0}),
        ("one", [0, 1], [0, 1, 2], {"backlog": 5, "jobs": 3, "counter": 0}),
    ],
)
def test_queue_benchmark_rejects_lost_and_repeated_work(workload, good, bad, stored):
    queues.verify(queues.WORKLOADS[workload], good, **stored)
    with pytest.raises(RuntimeError):
        queues.verify(queues.WORKLOADS[workload], bad, **stored)
