"""The fault drill, at a small size on real servers. It includes PostgreSQL if it is installed."""

import math
import sys

import pytest

if sys.platform != "linux":
    pytest.skip("only Linux runs the benchmarks", allow_module_level=True)

from benchmarks import page
from benchmarks.postgresql import database, drill
from benchmarks.postgresql.holder import Event
from benchmarks.systems import postgresql

KEPT = [("first", "connected"), ("first", "started"), ("first", "finished")]


def run(command, tmp_path, *arguments):
    result = tmp_path / "result.json"
    command.main([*arguments, f"--data-dir={tmp_path}", f"--json={result}"])
    assert list(tmp_path.iterdir()) == [result]
    return page.read([result])[command.SECTION][1]


@pytest.mark.slow
def test_postgresql_drill_finds_second_holder_after_crash_only_in_postgresql(tmp_path, monkeypatch):
    [figure] = run(drill, tmp_path, "--alone", "--only", "leader-crash", "--seconds=2")
    assert [series.value for series in figure.systems.values()] == [math.inf, math.inf]
    if database.skip_reason() is None:
        monkeypatch.setitem(drill.PARTS, database.SQL, drill.PARTS[database.SQL][:2])  # PgQueuer's takes long
        lost_after_s, _ = drill.run_drill(database.SQL, "leader-crash", tmp_path, watch_s=60)
        assert [math.isfinite(each) for each in lost_after_s.values()] == [True, True]


@pytest.mark.parametrize(
    ("history", "verdict"),
    [
        (KEPT, math.inf),
        ([*KEPT, ("second", "started")], math.inf),
        ([*KEPT[:2], ("second", "started"), KEPT[2]], 0.5),
        (KEPT[:2], None),
        ([*KEPT[:2], ("first", "failed"), *KEPT], None),
    ],
)
def test_postgresql_drill_counts_part_as_kept_only_if_first_holder_finishes_alone(history, verdict):
    events = [Event(at, who, "lock", what) for at, (who, what) in enumerate(history)]
    assert drill.lost_after_s(events, "lock", fault_at=1.5, finish_at=2.5) == verdict


def test_postgresql_is_skipped_with_reason_if_missing(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "base_prefix", str(tmp_path))
    monkeypatch.setattr(postgresql, "_DEBIAN", tmp_path)
    assert "not installed" in postgresql.skip_reason()
