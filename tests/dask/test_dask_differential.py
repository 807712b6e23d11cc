"""A seeded sample of the differential test. `make dask-differential` runs 200 programs."""

import re
from pathlib import Path

import pytest

from raftcoord.dask import RaftcoordPlugin, leases, queue, redirection
from tests.dask import differential_runs as runs
from tests.dask.dask_world import dask_client
from tests.dask.differential import ACCEPTED, ONE, Program, Step, compare, fixed_programs, generate, script

REFERENCE = Path(__file__).parents[2] / "docs/reference/dask-behavior.md"


def test_generated_programs_behave_as_on_dask(raftcoord_cluster):
    report = compare([generate(seed) for seed in range(7)], raftcoord_cluster)
    assert not report.faults, "\n".join(report.faults)
    assert report.calls > 50


@pytest.mark.slow
def test_values_and_names_behave_as_on_dask_and_each_accepted_difference_exists(raftcoord_cluster):
    report = compare(fixed_programs(), raftcoord_cluster)
    assert not report.faults, "\n".join(report.faults)
    assert report.accepted.keys() == ACCEPTED.keys()


def test_manual_lists_exactly_the_accepted_differences():
    section = REFERENCE.read_text("utf-8").split("### Differences under redirection")[1].split("\n#")[0]
    assert re.findall(r"^\| ([^|]+) \|", section, re.MULTILINE) == list(ACCEPTED)


@pytest.mark.slow
def test_comparison_catches_broken_variants(raftcoord_cluster, monkeypatch):
    monkeypatch.setattr(redirection.Queue, "close", queue.Queue.delete)
    monkeypatch.setattr(redirection.Variable, "_IS_REDIRECTED", False)
    monkeypatch.setattr(redirection.Lock, "_STORED", leases.Lock._STORED)
    programs = [
        script("Queue", "0.new", "1.new", ("1.put", ONE), "1.close", "0.qsize"),
        script("Variable", "0.new", ("0.set", {"value": 1j})),
        Program("Lock", [Step(0, "new"), Step(0, "acquire", place="thread"), Step(0, "release")]),
    ]
    assert len(compare(programs, raftcoord_cluster).faults) == len(programs)


@pytest.mark.slow
def test_whole_runs_behave_as_on_dask_in_each_recommended_setup(raftcoord_cluster):
    programs = [runs.generate(seed) for seed in (*range(4, 8), *range(12, 16))]  # queues and locks
    calls, faults = runs.compare_runs(programs, raftcoord_cluster)
    assert not faults, "\n".join(faults)
    assert calls > 250


@pytest.mark.slow
def test_comparison_of_runs_catches_shared_namespace_and_escaped_object(raftcoord_cluster, name, monkeypatch):
    monkeypatch.setattr(redirection, "_adopt", lambda _: None)
    shared = runs.Setup(
        lambda: dask_client(RaftcoordPlugin(raftcoord_cluster, namespace=name, redirect=True))
    )
    steps = [("qsize", "main"), ("put", "main"), ("qsize", "name")]
    programs = [runs.Program(seed, shape, "Queue", steps) for seed, shape in enumerate(runs.SHAPES[:3])]
    assert len(runs.compare_setup(programs, runs.Setup(dask_client), shared)[1]) == len(programs)
