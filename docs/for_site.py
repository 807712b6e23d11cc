"""What `conf.py` changes in a text before Sphinx parses it: links, pictures, and files that are pages, too.

The pages of this folder are plain Markdown, and read well where the code is. Only the site needs this.
"""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
PLACES = {  # of files that are no pages of their own, on the site
    "README.md": "index.md",
    "CHANGELOG.md": "reference/changelog.md",
    "examples/README.md": "getting-started/examples.md",
    "CONTRIBUTING.md": "internals/contributing.md",
    "cluster/README.md": "operations/index.md",
    "jepsen_tests/README.md": "testing/jepsen.md",
    "docs/dask-tutorial.ipynb": "integrations/dask-notebook.md",
}
PICTURE = re.compile(r"(!\[[^]]*\])\(([^():\s]+)\)")
LINK = re.compile(r"(?<!!)\[([^]]+)\]\(([^():\s#]+)(#[^)\s]+)?\)")


def with_links(text: str, folder: Path) -> str:
    """Return a text of that folder with links that work on any page.

    What is not on the site loses its link.
    """

    def link(found: re.Match[str]) -> str:
        label, target, part = found.groups()
        file = (folder / target).resolve()
        page = PLACES.get(str(file.relative_to(ROOT)))
        if page is None and not file.is_relative_to(HERE):
            return str(label)
        return f"[{label}](/{page or file.relative_to(HERE)}{part or ''})"

    return LINK.sub(link, text)


def file(path: str) -> str:
    """Return a file of the repository that is a page, too."""
    source, page = ROOT / path, HERE / PLACES[path]

    def picture(found: re.Match[str]) -> str:
        target = os.path.relpath(source.parent / found[2], page.parent)
        return f"{found[1]}({target})"

    return PICTURE.sub(picture, with_links(source.read_text("utf-8"), source.parent))


def notebook(path: str) -> str:
    """Return a notebook with its results."""
    cells = json.loads((ROOT / path).read_text("utf-8"))["cells"]
    return with_links("\n\n".join(map(_cell, cells)), HERE)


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
    """Return a list of programs with the text of each, in the order of the list."""
    text = file(path)
    rows = re.findall(r"^\| `?(\w+)\.py`? \| (.+) \|$", text, re.MULTILINE)
    return text.partition("\n| program")[0] + "\n".join(
        f"## {name.replace('_', ' ').capitalize()}\n\n{meaning[0].upper()}{meaning[1:]}:\n\n"
        f"```{{literalinclude}} /../examples/{name}.py\n:language: python\n:caption: {name}.py\n```"
        for name, meaning in rows
    )
