"""Runs the examples in the manual and checks their output. `pages.py` describes the conventions."""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Mapping
from pathlib import Path

import pytest
from pages import Reader, blocks_of, pattern_of

from raftcoord.client.addresses import ADDRESS_ENVIRONMENT

pytest_plugins = ["manual_cluster"]

ROOT = Path(__file__).resolve().parents[2]
MANUAL_ADDRESS = "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
UP = "$ raftcoord up\n"
PATTERNS = (
    "README.md",
    "docs/getting-started/*.md",
    "docs/concepts/*.md",
    "docs/integrations/*.md",
    "docs/testing/*.md",
    "docs/reference/faq.md",
    "docs/operations/tls.md",
    "docs/operations/authentication.md",
    "docs/operations/troubleshooting.md",
)
FILES = [file for pattern in PATTERNS for file in ROOT.glob(pattern)]


def has_something_to_run(page: str) -> bool:
    return any(block.is_run and block.kind in ("python", "console") for block in blocks_of(page))


TEXTS = {str(file.relative_to(ROOT)): file.read_text("utf-8") for file in sorted(FILES)}
PAGES = {name: text for name, text in TEXTS.items() if has_something_to_run(text)}


@pytest.mark.parametrize("page", PAGES)
def test_a_page_does_what_it_says(
    page: str,
    up: str,
    address: str,
    environment: Mapping[str, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    text = PAGES[page]
    for module in re.findall(r"^<!-- needs: (\w+) -->$", text, flags=re.MULTILINE):
        if importlib.util.find_spec(module) is None:
            pytest.skip(f"{module} is not installed")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(ADDRESS_ENVIRONMENT, address)
    if UP in text:  # the page's clients must discover the cluster, or the page must export its address
        shown = text.partition(UP)[2].partition("```")[0]
        assert shown.replace(MANUAL_ADDRESS, address) == up
        text = text.replace(UP + shown, "")
    else:
        environment = {**environment, ADDRESS_ENVIRONMENT: address}
    Reader(tmp_path, environment, {MANUAL_ADDRESS: address}).follow(text)


@pytest.mark.parametrize(
    ("page", "complaint"),
    [
        ("```python\nprint(1)\n```\n\n```text\n2\n```\n", "the program printed\n1"),
        ("```console\n$ echo one\ntwo\n```\n", "printed 'one', not 'two'"),
        ("```console\n$ echo one\n```\n\n```console\n$ true\n```\n", r"also printed \['one'\]"),
        ("```console\n$ false\n$ true\n```\n", "ended with 1"),
        ('```python title="x.py"\nprint(3)\n```\n\n```console\n$ python x.py\n4\n```\n', "printed '3'"),
    ],
)
def test_a_wrong_page_is_noticed(
    page: str, complaint: str, environment: Mapping[str, str], tmp_path: Path
) -> None:
    with pytest.raises(AssertionError, match=complaint):
        Reader(tmp_path, environment, {}).follow(page)


def test_only_the_block_after_a_comment_is_skipped() -> None:
    skipped = "<!-- not run: it cannot be -->\n```python\n1 / 0\n```\n"
    run = [block.is_run for block in blocks_of(f"{skipped}\n```python\nx = 1\n```\n\n{skipped}")]
    assert run == [False, True, False]


def test_what_varies_is_marked() -> None:
    assert pattern_of("a … c\n…\nend\n").fullmatch("a b c\n1\n2\nend\n")
    assert not pattern_of("fence 7").fullmatch("fence 8")
    assert pattern_of("fence 7", numbers_vary=True).fullmatch("fence 123")
