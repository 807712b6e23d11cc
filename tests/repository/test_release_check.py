"""`tools/release.py` finds every version mismatch, and never approves an unreleased tree."""

import shutil
from pathlib import Path

import pytest
from release import COPIES, INSTALL_PAGE, ROOT, SOURCE, disagreements, git, verdict, version_of

pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
VERSION = version_of(ROOT)
FILES = sorted({name for name, _ in (SOURCE, *COPIES)})


def commit(root: Path, changelog: str = f"## {VERSION} (2027-01-31)\n## 0.0.1 (2026-01-31)\n") -> None:
    (root / "CHANGELOG.md").write_text(changelog, "utf-8")
    git(root, "add", ".")
    git(
        root,
        "-c",
        "user.name=test",
        "-c",
        "user.email=test@example.org",
        "commit",
        "--allow-empty",
        "-m",
        "-",
    )


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name in FILES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / INSTALL_PAGE).parent.mkdir(parents=True)
    (tmp_path / INSTALL_PAGE).write_text(f"raftcoord.git@v{VERSION}\n", "utf-8")
    git(tmp_path, "init", "--quiet")
    commit(tmp_path)
    return tmp_path


def test_only_dated_and_committed_tree_is_ready(root: Path) -> None:
    assert not list(disagreements(root))
    assert "is ready to publish" in verdict(root)
    (root / "stray.py").touch()
    assert verdict(root) == "Do not publish this build: the tree has uncommitted changes."
    commit(root, f"## {VERSION} (unreleased)\n")
    assert not list(disagreements(root))
    assert verdict(root).endswith("as unreleased.")


def test_release_is_not_ready_while_install_page_pins_another(root: Path) -> None:
    (root / INSTALL_PAGE).write_text("raftcoord.git@v0.0.1\n", "utf-8")
    commit(root)
    assert verdict(root) == f"Do not publish this build: {INSTALL_PAGE} does not pin @v{VERSION}."


@pytest.mark.parametrize("name", FILES)
def test_other_version_in_any_file_is_reported(root: Path, name: str) -> None:
    (root / name).write_text((root / name).read_text("utf-8").replace(VERSION, "9.9.9", 1), "utf-8")
    assert [line for line in disagreements(root) if name in line and "9.9.9" in line]


@pytest.mark.parametrize(
    ("changelog", "complaint"),
    [
        ("## 9.9.9 (unreleased)\n", "begins with 9.9.9"),
        (f"## {VERSION}\n", "or (unreleased)"),
        (f"## {VERSION} (2027-31-01)\n", "or (unreleased)"),
        (f"## {VERSION} (unreleased)\n## 0.0.1 (unreleased)\n", "0.0.1 with its release date"),
    ],
)
def test_wrong_changelog_heading_is_reported(root: Path, changelog: str, complaint: str) -> None:
    commit(root, changelog)
    (line,) = disagreements(root)
    assert complaint in line


def test_commit_after_release_tag_needs_new_version(root: Path) -> None:
    git(root, "tag", f"v{VERSION}")
    assert not list(disagreements(root))
    commit(root)
    (line,) = disagreements(root)
    assert "raise the version" in line
