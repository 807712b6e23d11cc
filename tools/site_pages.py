"""Markdown preprocessing for the Sphinx site: rewrites links and image paths, and includes repository files.

Only `conf.py` needs this. The pages themselves are plain Markdown and readable in a clone.
"""

import json
import os
import re
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
PLACES = {  # repository file -> the site page that includes it
    "README.md": "index.md",
    "CHANGELOG.md": "reference/changelog.md",
    "examples/README.md": "getting-started/examples.md",
    "CONTRIBUTING.md": "internals/contributing.md",
    "jepsen_tests/README.md": "testing/jepsen.md",
    "docs/dask-tutorial.ipynb": "integrations/dask-notebook.md",
}
PICTURE = re.compile(r"(!\[[^]]*\])\(([^():\s]+)\)")
LINK = re.compile(r"(?<!!)\[([^]]+)\]\(([^():\s#]+)(#[^)\s]+)?\)")
TABLE_HEADER = re.compile(r"^\|.+\|\n\|[-:| ]+\|\n", re.MULTILINE)
EXAMPLE_ROW = re.compile(r"^\| `?([\w/]+)\.(py|go|mts)`? \| (.+) \|$", re.MULTILINE)
LEXERS = {"py": "python", "go": "go", "mts": "typescript"}


def with_links(text: str, folder: Path) -> str:
    """Rewrite links that are relative to `folder` as absolute site links.

    A link to a file that is not on the site becomes plain text.
    """

    def link(found: re.Match[str]) -> str:
        label, target, part = found.groups()
        file = (folder / target).resolve()
        page = PLACES.get(str(file.relative_to(ROOT)))
        if page is None and not file.is_relative_to(DOCS):
            return str(label)
        return f"[{label}](/{page or file.relative_to(DOCS)}{part or ''})"

    return LINK.sub(link, text)


def file(path: str) -> str:
    """Return a repository file as a site page."""
    source, page = ROOT / path, DOCS / PLACES[path]

    def picture(found: re.Match[str]) -> str:
        target = os.path.relpath(source.parent / found[2], page.parent)
        return f"{found[1]}({target})"

    return PICTURE.sub(picture, with_links(source.read_text("utf-8"), source.parent))


def notebook(path: str) -> str:
    """Return a notebook as Markdown, including its outputs."""
    cells = json.loads((ROOT / path).read_text("utf-8"))["cells"]
    return with_links("\n\n".join(map(_cell, cells)), DOCS)


def _cell(cell: dict[str, Any]) -> str:
    source = "".join(cell["source"])
    if cell["cell_type"] == "markdown":
        return source
    shown = "".join(
        "".join(output.get("text") or output["data"]["text/plain"]).rstrip() + "\n"
        for output in cell["outputs"]
    )
    return f"```python\n{source}\n```" + (f"\n\n```text\n{shown}```" if shown else "")


def programs(path: str) -> str:
    """Return the list of examples, with each table row expanded into a section that shows the source."""
    text = TABLE_HEADER.sub("", file(path))
    heading = "###" if "\n## " in text else "##"

    def section(found: re.Match[str]) -> str:
        name, suffix, summary = found.groups()
        title, path = Path(name).name.replace("_", " ").capitalize(), f"{name}.{suffix}"
        return (
            f"{heading} {title}\n\n{summary[0].upper()}{summary[1:]}:\n\n"
            f"```{{literalinclude}} ../../examples/{path}\n"
            f":language: {LEXERS[suffix]}\n:caption: {path}\n```\n"
        )

    return EXAMPLE_ROW.sub(section, text)
