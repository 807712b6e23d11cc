"""Sphinx configuration. `make docs` builds the manual into `build/site`.

Pages are plain Markdown and readable without Sphinx. `read` preprocesses each page:
  1. `<!-- the site has here: file CHANGELOG.md -->`, and everything above it, is replaced by the result of
     `site_pages.file`.
  2. Links to files outside `docs/` point to the pages that include them; see `site_pages.with_links`.
  3. `<!-- toctree … -->` becomes a toctree directive.
  4. A code block's title becomes its caption: ```` ```python title="worker.py" ````.
  5. SVG images are inlined, so that they follow the light or dark theme.
  6. `<!-- the site adds here: commands -->` becomes the `--help` output of every command.
"""

import re
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "tools"))

import generate_reference
import site_pages

from raftcoord.version import __version__

project = "raftcoord"
author = "the raftcoord developers"
project_copyright = "the raftcoord developers"
version = release = __version__

extensions = ["myst_parser", "sphinx_copybutton"]
exclude_patterns = ["_static"]
templates_path: list[str] = []

myst_heading_anchors = 4
myst_links_external_new_tab = False

copybutton_prompt_text = "$ "

html_theme = "pydata_sphinx_theme"
html_title = "raftcoord"
html_static_path = ["_static"]
html_css_files = ["manual.css"]
html_favicon = "_static/logo.svg"
html_show_sourcelink = False
html_copy_source = False
html_search_scorer = str(
    Path(__file__).parent / "search_order.js"
)  # absolute: Sphinx resolves it from the cwd
html_theme_options = {
    "logo": {"text": "raftcoord", "image_light": "_static/logo.svg", "image_dark": "_static/logo.svg"},
    "navbar_align": "left",
    "navbar_end": ["theme-switcher"],
    "header_links_before_dropdown": 8,
    "show_prev_next": True,
    "show_toc_level": 1,
    "secondary_sidebar_items": {"**": ["page-toc"], "getting-started/comparison": []},  # a wide table
    "footer_start": ["copyright"],
    "footer_end": [],
    "pygments_light_style": "a11y-high-contrast-light",
    "pygments_dark_style": "a11y-high-contrast-dark",
}
html_sidebars: dict[str, list[str]] = {"index": []}

FILE = re.compile(r"^<!-- the site has here: (\w+) (\S+) -->$", re.MULTILINE)
COMMANDS = "<!-- the site adds here: commands -->"
TOCTREE = re.compile(r"^<!-- toctree\n(.+?)^-->$", re.MULTILINE | re.DOTALL)
TITLED_BLOCK = re.compile(r'^```(\w+) title="([^"]+)"$', re.MULTILINE)
PICTURE = re.compile(r"^!\[[^]]*\]\((\S+\.svg)\)$", re.MULTILINE)


def read(app: Any, name: str, source: list[str]) -> None:
    """Preprocess a page's source before Sphinx parses it."""
    whole = FILE.search(source[0])
    if whole is None:
        text = site_pages.with_links(source[0], (Path(app.srcdir) / name).parent)
    else:
        text = getattr(site_pages, whole[1])(whole[2]) + "\n" + source[0][whole.end() :]
        app.env.note_dependency(str(site_pages.ROOT / whole[2]))
    text = TOCTREE.sub(r"```{toctree}\n:hidden:\n\n\1```", text)
    text = TITLED_BLOCK.sub(r"```{code-block} \1\n:caption: \2\n", text)
    text = PICTURE.sub(r"```{raw} html\n:file: \1\n```", text)
    if COMMANDS in text:
        text = text.replace(COMMANDS, generate_reference.commands())
        app.env.note_reread()  # it depends on the whole CLI
    source[0] = text


def setup(app: Any) -> None:
    """Register the preprocessor with Sphinx."""
    app.connect("source-read", read)
