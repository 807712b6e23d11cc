"""Publishes the results of a matrix in the manual, between two marker comments in `README.md`.

Invariants:
  1. Every figure comes from the files of one finished matrix, and every run of it is listed, whatever its
     verdict.
"""

import json
import re
from pathlib import Path
from typing import Final

from jepsen_tests.matrix import SUMMARY, read_results, table
from jepsen_tests.settings import Settings
from jepsen_tests.verdict import VALID

MANUAL_PAGE: Final = Path(__file__).resolve().parents[1] / "README.md"
_SECTION: Final = re.compile(
    r"(?<=<!-- `python -m jepsen_tests page` writes this: results -->\n).*?(?=<!-- until here -->)", re.DOTALL
)


def publish(runs_dir: Path, page: Path) -> None:
    """Rewrite the results in `page` from the last matrix in `runs_dir`.

    Raises:
        ValueError: there is no finished matrix, or the page has no markers.
    """
    if not (runs_dir / SUMMARY).exists():
        raise ValueError(f"{runs_dir} contains no finished matrix; run `make jepsen` first")
    section = _section(runs_dir)
    text, count = _SECTION.subn(lambda _: section, page.read_text(encoding="utf-8"))
    if not count:
        raise ValueError(f"{page} lacks the marker comments around its results")
    page.write_text(text, encoding="utf-8")


def _section(runs_dir: Path) -> str:
    summary = json.loads((runs_dir / SUMMARY).read_text(encoding="utf-8"))
    runs = [
        (Settings.from_dict(run["settings"]), read_results(runs_dir / run["name"])) for run in summary["runs"]
    ]
    valid = sum(results["verdict"] == VALID for _, results in runs)
    operations = sum(results.get("operations", 0) for _, results in runs)
    host = summary["host"]
    return (
        f"\n**{valid} of {len(runs)} runs are VALID, with {operations:,} operations checked.** "
        f"The matrix took {summary['duration_s'] / 60:.0f} min on {summary['date']}, with\n"
        f"raftcoord {summary['version']}, Python {host['python']}, {host['cores']} cores and "
        f"{host['file_system']}:\n\n```sh\n{summary['command']}\n```\n\n{table(runs)}\n\n"
    )
