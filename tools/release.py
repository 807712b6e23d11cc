"""Checks that the files of a release agree on its version, and says whether the tree may be published.

Usage: python tools/release.py. A disagreement is an error. An undated changelog entry or uncommitted changes
are not, so that CI can run `make release` on every commit.
"""

import datetime
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
SOURCE: Final = ("raftcoord/version.py", r'^__version__ = "(.+)"')
# Each pattern must match in its file, and every match must be the version in `SOURCE`.
COPIES: Final = (
    ("cluster/chart/Chart.yaml", r"^version: (.+)"),
    ("cluster/chart/Chart.yaml", r"^appVersion: (.+)"),
    ("cluster/chart/values.yaml", r"/raftcoord:([\d.]+\d)"),
    ("cluster/kubernetes.yaml", r"/raftcoord:([\d.]+\d)"),
    ("docs/operations/kubernetes.md", r"/raftcoord:([\d.]+\d)"),
    ("clients/typescript/package.json", r'^  "version": "(.+)"'),
    ("clients/typescript/package-lock.json", r'"name": "raftcoord",\s+"version": "(.+)"'),
)
HEADING: Final = ("CHANGELOG.md", r"^## (\S+) *(.*)")
INSTALL_PAGE: Final = "docs/getting-started/install.md"  # pins the latest release, so it lags until then


def matches(root: Path, name: str, pattern: str) -> list[re.Match[str]]:
    return list(re.finditer(pattern, (root / name).read_text("utf-8"), re.MULTILINE))


def version_of(root: Path) -> str:
    return matches(root, *SOURCE)[0][1]


def is_date(label: str) -> bool:
    try:
        return label == f"({datetime.date.fromisoformat(label.strip('()'))})"
    except ValueError:
        return False


def git(root: Path, *arguments: str) -> str:
    return subprocess.check_output(["git", "-C", str(root), *arguments], text=True).strip()


def disagreements(root: Path) -> Iterator[str]:
    """Yield a line for each place that contradicts the version of the package."""
    version = version_of(root)
    for name, pattern in COPIES:
        found = {each[1] for each in matches(root, name, pattern)}
        if found != {version}:
            yield f"{name} has {', '.join(sorted(found)) or 'no version'}, but {SOURCE[0]} has {version}"
    newest, *older = matches(root, *HEADING)
    if newest[1] != version:
        yield f"CHANGELOG.md begins with {newest[1]}, but {SOURCE[0]} has {version}"
    if not is_date(newest[2]) and newest[2] != "(unreleased)":
        yield f"CHANGELOG.md: end the heading of {newest[1]} with (YYYY-MM-DD) or (unreleased)"
    for previous in older[:1]:
        if not is_date(previous[2]):
            yield f"CHANGELOG.md: end the heading of {previous[1]} with its release date, (YYYY-MM-DD)"
    tag = f"v{version}"
    if git(root, "tag", "--list", tag) and not git(root, "tag", "--list", tag, "--points-at", "HEAD"):
        yield f"another commit is tagged {tag}: raise the version, because a release never changes"


def verdict(root: Path) -> str:
    """Return whether the packages built from this tree may be published, and if not, why."""
    version = version_of(root)
    if not is_date(matches(root, *HEADING)[0][2]):
        return f"Do not publish this build: CHANGELOG.md lists {version} as unreleased."
    if not matches(root, INSTALL_PAGE, rf"@v{re.escape(version)}\b"):
        return f"Do not publish this build: {INSTALL_PAGE} does not pin @v{version}."
    if git(root, "status", "--porcelain"):
        return "Do not publish this build: the tree has uncommitted changes."
    return f"Version {version} is ready to publish. Tag this commit: git tag v{version}"


if __name__ == "__main__":
    if problems := list(disagreements(ROOT)):
        sys.exit("\n".join(problems))
    print(verdict(ROOT))
