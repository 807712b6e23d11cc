"""Batches of seeds: patches are loaded and applied to every run, and results stream until stopped."""

import contextlib
import sys
from pathlib import Path

import pytest

from raftcoord.machine import Machine
from raftcoord.testing.world.violation import Violation
from simulator import batch
from simulator.batch import load_patch, run_batch
from simulator.simulation import Result

pytestmark = pytest.mark.slow

PATCH = """
import contextlib
from unittest import mock
from neighbour import NAME
from raftcoord.machine import Machine

@contextlib.contextmanager
def broken():
    with mock.patch.object(Machine, "sign", NAME, create=True):
        yield
"""


@pytest.fixture
def patch_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "neighbour.py").write_text("NAME = 'patched'\n")
    file = tmp_path / "patch_of_this_test.py"
    file.write_text(PATCH)
    return file


@pytest.fixture
def stub(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, object]]:
    """Replace `simulate` with a stub that fails for seeds above 5."""
    ran: list[tuple[int, object]] = []

    def simulate(seed: int) -> Result:
        ran.append((seed, getattr(Machine, "sign", None)))
        violation = Violation("name", "text") if seed > 5 else None
        return Result(seed, violation, 0, 0, 1.0, 1.0, 1.0, 0, 0, 0)

    monkeypatch.setattr(batch, "simulate", simulate)
    return ran


def test_single_job_seed_batch_runs_in_order_until_closed(stub: list[tuple[int, object]]) -> None:
    with contextlib.closing(run_batch(range(3, 100), jobs=1)) as results:
        for result in results:
            if result.violation is not None:
                break
    assert stub == [(3, None), (4, None), (5, None), (6, None)]


def test_seed_batch_applies_patch_only_during_each_run(
    stub: list[tuple[int, object]], patch_file: Path
) -> None:
    for _ in run_batch([1, 2], jobs=1, patch=f"{patch_file}:broken"):
        assert not hasattr(Machine, "sign")
    assert stub == [(1, "patched"), (2, "patched")]


@pytest.mark.parametrize("text", ["", "broken", ":broken", "none.py:broken", "{file}", "{file}:none"])
def test_load_patch_rejects_missing_file_or_function(text: str, patch_file: Path) -> None:
    with pytest.raises(ValueError):
        load_patch(text.format(file=patch_file))
