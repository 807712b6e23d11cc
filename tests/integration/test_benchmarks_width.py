"""The benchmark of features against their plain forms, at a tiny size on real replicas."""

import json
import sys

import pytest

from benchmarks.width import __main__ as width

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="benchmarks run on Linux")]


def run(tmp_path, *arguments):
    result = tmp_path / "result.json"
    sizes = "--rounds=1", "--scale=0.01"
    assert width.main([*arguments, *sizes, f"--data-dir={tmp_path}", f"--json={result}"]) == 0
    assert list(tmp_path.iterdir()) == [result]
    return [figure["name"] for figure in json.loads(result.read_text("utf-8"))["figures"]]


def test_every_width_row_runs(tmp_path):
    assert run(tmp_path) == [f"{family.name}: {row}" for family in width.FAMILIES for row in family.rows]


def test_width_selects_rows_with_their_baseline():
    (family,) = width.select(["prefetched job: priority"])
    assert list(family.rows) == ["prefetched job: plain", "prefetched job: priority"]


@pytest.mark.parametrize("pattern", ["no such row", "items("])
def test_width_refuses_a_pattern_that_selects_nothing(pattern, capsys):
    with pytest.raises(SystemExit):
        width.main([pattern])
    assert repr(pattern) in capsys.readouterr().err
