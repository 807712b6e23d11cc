"""`matrix --page` and `page` write the results of a finished matrix into the manual."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from jepsen_tests.__main__ import main
from jepsen_tests.report.manual import MANUAL_PAGE

pytestmark = pytest.mark.slow

MATRIX = ["matrix", "--workloads", "limit,pipeline", "--nemeses", "kill+pause", "--time-limit", "9"]
FAULTS = [{"name": "kill: leader", "outage_s": 0.25}, {"name": "clients: kill", "outage_s": 9}]


@pytest.fixture
def page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the manual's page, in a matrix where `limit` is VALID and `pipeline` leaves no result."""

    def run(command: list[str], **_: Any) -> None:
        if "limit" in command:
            Path(command[-1]).mkdir(exist_ok=True)
            results = {"verdict": "VALID", "operations": 1234, "faults": FAULTS}
            (Path(command[-1]) / "results.json").write_text(json.dumps(results))

    copy = tmp_path / "README.md"
    copy.write_bytes(MANUAL_PAGE.read_bytes())
    monkeypatch.setattr("jepsen_tests.__main__.MANUAL_PAGE", copy)
    monkeypatch.setattr(subprocess, "run", run)
    monkeypatch.chdir(tmp_path)
    return copy


def test_jepsen_results_page_lists_every_run_whatever_its_verdict(page: Path) -> None:
    before = page.read_text()
    assert main([*MATRIX, "--page", "--folder", str(page.parent / "jepsen_runs")]) == 1
    text = page.read_text()
    assert "**1 of 2 runs are VALID, with 1,234 operations checked.**" in text
    assert f"python -m jepsen_tests {' '.join(MATRIX)} --seed 1 --rate 300\n" in text
    assert "| `limit` | `kill`, `pause` | VALID | 1,234 | 1 | 0.25 s | 0.25 s |" in text
    assert "| `pipeline` | `kill`, `pause` | no result |" in text
    assert str(page.parent) not in text
    assert text.startswith(before.partition("results -->")[0])
    assert text.endswith(before.partition("<!-- until here -->")[2])
    assert main(["page"]) == 0
    assert page.read_text() == text


def test_interrupted_jepsen_matrix_leaves_results_page_unchanged(
    page: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: Any, **__: Any) -> None:
        raise KeyboardInterrupt

    before = page.read_text()
    main(MATRIX)
    monkeypatch.setattr(subprocess, "run", interrupt)
    with pytest.raises(KeyboardInterrupt):
        main(MATRIX)
    assert main(["page"]) == 2
    assert page.read_text() == before


def test_jepsen_results_page_without_markers_is_error(page: Path, capsys: pytest.CaptureFixture[str]) -> None:
    page.write_text("# Title\n")
    assert main([*MATRIX, "--page"]) == 2
    assert "lacks the marker comments" in capsys.readouterr().err
