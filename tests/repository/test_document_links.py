"""Documents contain no broken relative links and no machine-specific paths. `make lint` runs this file."""

import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MACHINE_PATHS = re.compile(r"(?<![\w.])/(?:home|mnt|root|tmp|Users|work)/")
MARKDOWN_LINK = re.compile(r'\[[^\]]*\]\((?!")([^)\s]+)\)')  # not a call, as in Queue[str]("jobs")


def document_violations(path: Path, text: str) -> Iterator[str]:
    """`path` is absolute, so that links can be followed."""
    for number, line in enumerate(text.splitlines(), start=1):
        if MACHINE_PATHS.search(line):
            yield f"{path}:{number}: machine-specific path: {line.strip()}"
        for target in MARKDOWN_LINK.findall(line):
            file = target.partition("#")[0]
            if file and "://" not in file and not (path.parent / file).exists():
                yield f"{path}:{number}: dead link {target}"


def test_docs_have_no_machine_specific_paths_or_dead_links() -> None:
    patterns = ("*.md", "docs/**/*.md", "raftcoord/**/*.md", "tests/*.md", "tests/*/*.md", "tools/*/*.md")
    files = [file for pattern in patterns for file in ROOT.glob(pattern)]
    assert files
    assert not [line for file in files for line in document_violations(file, file.read_text("utf-8"))]


def test_docs_lint_flags_dead_link_and_machine_specific_path(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    (tmp_path / "there.md").write_text("")
    assert not list(document_violations(page, "[a](there.md#part) [b](https://x.org/y) [c](#here)"))
    assert not list(document_violations(page, 'jobs = Queue[str]("jobs")'))
    assert "dead link gone.md" in next(document_violations(page, "see [a](gone.md)"))
    for directory in ("home", "mnt", "root", "tmp", "Users", "work"):
        assert not list(document_violations(page, f"a/{directory}/b"))
        for path in (f"/{directory}/src/x", f"`/{directory}/.cache`"):
            assert "machine-specific path" in next(document_violations(page, f"look at {path} now")), path
