"""The first example of the Dask guide gives the right total wherever a worker pauses beyond its TTL."""

from __future__ import annotations

import ctypes
import itertools
import re
import sys
from pathlib import Path

import pytest
from distributed import Client

from raftcoord.dask import Lock, RaftcoordPlugin, Variable
from tests.dask.dask_world import start_dask

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[2] / "docs/integrations/dask.md"
TTL_S = 2
BEFORE_READ, BEFORE_WRITE, BEFORE_RELEASE = 1, 3, 4  # counts of executed lines


def pausing(function, moments, directory):
    """Make the first attempt of task x pause its whole process after x lines, if x is in `moments`."""

    def task(x):
        lines, marker = itertools.count(), directory / str(x)

        def trace(frame, event, _):
            if event == "line" and next(lines) == x and x in moments and not marker.exists():
                marker.touch()
                ctypes.PyDLL(None).sleep(TTL_S + 1)  # holds the GIL
            return trace if frame.f_code is function.__code__ else None

        sys.settrace(trace)
        try:
            function(x)
        finally:
            sys.settrace(None)

    return task


def total_of(example, client, moments, directory):
    directory.mkdir()
    definition, calls = example.split("\n\n\n")
    printed = []
    names = {"client": client, "Lock": Lock, "Variable": Variable, "print": printed.append}
    exec(definition, names)
    exec(calls, names | {"add_square": pausing(names["add_square"], moments, directory)})
    assert {int(path.name) for path in directory.iterdir()} == moments
    return printed[0]


def test_first_example_counts_each_task_once(raftcoord_cluster, name, tmp_path):
    example = re.search(r"(def add_square.*?)```", GUIDE.read_text("utf-8"), re.DOTALL)[1]
    with start_dask(processes=True, threads_per_worker=1) as cluster, Client(cluster) as client:
        client.register_plugin(RaftcoordPlugin(raftcoord_cluster, TTL_S, namespace=name))
        assert total_of(example, client, {BEFORE_READ, BEFORE_WRITE, BEFORE_RELEASE}, tmp_path / "a") == 285
        not_idempotent = example.replace("not in counted", "not in []")
        assert total_of(not_idempotent, client, {BEFORE_RELEASE}, tmp_path / "b") > 285


def test_readme_example_counts_every_page(client, name):
    readme = (GUIDE.parents[2] / "README.md").read_text("utf-8")
    example = re.search(r"```python\n(from raftcoord.dask .*?)```", readme, re.DOTALL)[1]
    names = {}
    exec(example.replace('("', f'("{name} '), names)
    names["Variable"](f"{name} total").set(0)
    client.gather(client.map(names["count"], range(8)))
    assert names["Variable"](f"{name} total").get() == names["Queue"](f"{name} done").qsize() == 8
