"""The comparison with another revision runs each side on its own package, and reads rates and times right."""

import sys

import pytest

from benchmarks import compare
from benchmarks.harness.figures import Figure, Series

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="benchmarks run on Linux")]


@pytest.mark.skipif(not (compare.ROOT / ".git").exists(), reason="needs a git checkout")
def test_benchmark_comparison_runs_clients_and_replicas_on_the_revision(tmp_path):
    tree, log = compare.make_tree(tmp_path / "old", "HEAD"), tmp_path / "importers"
    with (tree / "raftcoord" / "__init__.py").open("a", encoding="utf-8") as package:
        package.write(f"import sys\nwith open({str(log)!r}, 'a') as log: print(sys.orig_argv, file=log)\n")
    with (tree / "benchmarks" / "harness" / "host.py").open("a", encoding="utf-8") as host:
        host.write("def file_system(folder): return 'any'\n")  # `tmp_path` may be on tmpfs
    [figure] = compare.run_turn(tree, "benchmarks locks --seconds 0.1", tmp_path)
    importers = log.read_text("utf-8")
    assert figure.section == "locks"
    assert (importers.count("raftcoord.server"), importers.count("harness.generator")) == (3, 1)


def test_benchmark_comparison_alternates_sides(tmp_path, monkeypatch, capsys):
    sides = []

    def run_turn(tree, *_):
        sides.append(tree)
        return [Figure(name="jobs", unit="/s", section="", values=(10 if tree.name == "v1" else 5,))]

    monkeypatch.setattr(compare, "make_tree", lambda tree, revision: tree / str(revision))
    monkeypatch.setattr(compare, "run_turn", run_turn)
    compare.main(["v1", "jobs", "--rounds=2", f"--json={tmp_path / 'result.json'}"])
    assert [side.name for side in sides] == ["v1", "None", "None", "v1"]
    assert "SLOWER   0.50 (0.50–0.50)  jobs: 10/s -> 5/s" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("unit", "values", "mark"),
    [
        ("/s", (80, 90, 99), "SLOWER"),
        ("/s", (80, 90, 110), "unclear"),
        ("/s", (98, 98, 98), ""),
        ("ms", (80, 90, 99), ""),
        ("ms", (101, 110, 120), "SLOWER"),
    ],
)
def test_benchmark_comparison_marks_losses(unit, values, mark):
    figure = Figure(name="", unit=unit, section="", values=values, others={"v1": Series(values=(100,) * 3)})
    assert compare.verdict(figure)[:8].strip() == mark
