r"""Runs the pages of the manual as tests, and checks their output against what each page shows.

Blocks run in page order, with these conventions:
  1. All Python blocks of a page share one namespace. A `text` block after one is its expected output.
  2. A titled block, such as ```` ```python title="worker.py" ````, is written to the working directory.
  3. A `console` block is a terminal session: commands after `$ `, their output, and the keys `^C` and `^\`.
     Blocks with the same title share a terminal.
  4. `…` matches any text. On a line of its own, it matches any number of lines. Use it only for values
     that vary, and for logs and the output of other programs.
  5. `<!-- not run: REASON -->` skips the next block. `<!-- numbers vary -->` makes it accept any numbers.
  6. `<!-- meanwhile: EVENT -->` triggers an event before the next block; see `runbook.py`.
  7. A Python block may use top-level `await`, as in IPython. The event loop runs only during that block.
"""

import ast
import asyncio
import contextlib
import inspect
import io
import re
import sqlite3
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raftcoord import Client, aio
from tests.manual.terminals import Terminal

_BLOCK = re.compile(
    r"^(?P<notes>(?:<!-- [^\n]+ -->\n+)*)"
    r'```(?P<kind>\w+)(?: title="(?P<title>[^"]+)")?\n(?P<text>.*?)^```$',
    re.MULTILINE | re.DOTALL,
)
_EVENT = "meanwhile: "


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced code block. `notes` are the HTML comments before it, and `line` is its first line number."""

    kind: str
    title: str | None
    text: str
    notes: tuple[str, ...]
    line: int

    @property
    def is_run(self) -> bool:
        return not any(note.startswith("not run: ") for note in self.notes)

    @property
    def events(self) -> list[str]:
        """The `meanwhile` events to trigger before the block runs."""
        return [note.removeprefix(_EVENT) for note in self.notes if note.startswith(_EVENT)]


def blocks_of(page: str) -> list[Block]:
    """Return the code blocks of a page."""
    return [
        Block(
            kind=found["kind"],
            title=found["title"],
            text=found["text"],
            notes=tuple(re.findall(r"<!-- (.+?) -->", found["notes"])),
            line=page.count("\n", 0, found.start("kind")) + 1,
        )
        for found in _BLOCK.finditer(page)
    ]


def pattern_of(shown: str, *, numbers_vary: bool = False) -> re.Pattern[str]:
    """Compile the expected output on a page into a regular expression that ignores column widths."""
    text = "".join(
        "(?:.*\n)*?" if line.strip() == "…" else re.escape(line).replace("…", ".*")
        for line in shown.splitlines(keepends=True)
    )
    text = re.sub(r"(?:\\ ){2,}", "  +", text)
    if numbers_vary:
        text = re.sub(r"(?<=\d\\ )([a-z]+)s\b", r"\1s?", text)  # and with a number, its noun
        text = re.sub(r"\d[\d,]*", r"\\d[\\d,]*", text)
    return re.compile(text)


class Reader:
    """Runs a page's code blocks as a reader would.

    Args:
        directory: an empty working directory.
        environment: the environment variables of the terminals.
        replacements: maps text on the page, such as replica addresses, to its value in this test.
    """

    def __init__(
        self, directory: Path, environment: Mapping[str, str], replacements: Mapping[str, str]
    ) -> None:
        self._folder = directory
        self._environment = environment
        self._replacements = replacements
        self._terminals: dict[str | None, Terminal] = {}
        self._session: dict[str, Any] = {"__name__": "__manual__"}
        self._printed = ""
        self._loop: asyncio.AbstractEventLoop | None = None

    def follow(self, page: str) -> None:
        """Run all blocks in order. Raises AssertionError if the output differs from the page."""
        try:
            for block in blocks_of(page):
                if block.is_run:
                    self._do(block)
            for terminal in self._terminals.values():
                terminal.check_rest()
        finally:
            self._close()

    def _make_terminal(self, title: str | None) -> Terminal:
        return Terminal(self._folder, dict(self._environment))

    def _path_of(self, title: str) -> Path:
        return self._folder / title

    def _text_of(self, block: Block) -> str:
        text = block.text
        for shown, actual in self._replacements.items():
            text = text.replace(shown, actual)
        return text

    def _do(self, block: Block) -> None:
        text = self._text_of(block)
        varies = "numbers vary" in block.notes
        if block.kind == "console":
            terminal = self._terminals.get(block.title)
            if terminal is None:
                terminal = self._terminals[block.title] = self._make_terminal(block.title)
            terminal.play(text, lambda line: pattern_of(line, numbers_vary=varies))
        elif block.title is not None:
            self._path_of(block.title).write_text(text, "utf-8")
        elif block.kind == "python":
            with contextlib.redirect_stdout(io.StringIO()) as printed:
                self._execute("\n" * block.line + text)  # pad, so that tracebacks show page line numbers
            self._printed = printed.getvalue()
        elif block.kind == "text":
            found = pattern_of(text, numbers_vary=varies).fullmatch(self._printed)
            assert found, (
                f"line {block.line}: the page shows\n{text}\nbut the program printed\n{self._printed}"
            )

    def _execute(self, source: str) -> None:
        code = compile(source, "page", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
        result = eval(code, self._session)
        if inspect.iscoroutine(result):
            self._loop = self._loop or asyncio.new_event_loop()
            self._loop.run_until_complete(result)

    def _close(self) -> None:
        for terminal in self._terminals.values():
            terminal.close()
        for value in self._session.values():
            if isinstance(value, Client | sqlite3.Connection):
                value.close()
            elif isinstance(value, aio.Client) and self._loop is not None:
                self._loop.run_until_complete(value.close())
        if self._loop is not None:
            self._loop.close()
