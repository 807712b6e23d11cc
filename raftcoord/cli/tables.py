"""How the command line prints tables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from rich.console import Console
from rich.table import Table

from raftcoord.protocol.sanitize import escape_controls, escape_lines

_UNLIMITED_WIDTH: Final = 10_000


class _Table(Table):
    """Rich takes away some of the characters that a terminal obeys, and not Escape."""

    def add_row(self, *cells: Any, **options: Any) -> None:
        super().add_row(
            *(escape_controls(item) if isinstance(item, str) else item for item in cells), **options
        )


class _Console(Console):
    """See `_Table`."""

    def print(self, *objects: Any, **options: Any) -> None:
        super().print(*(escape_lines(item) if isinstance(item, str) else item for item in objects), **options)


def make_table(columns: Sequence[str], rows: Iterable[Sequence[str]] = ()) -> Table:
    """Return a table without lines."""
    table = _Table(*columns, box=None, pad_edge=False, header_style="bold")
    for row in rows:
        table.add_row(*row)
    return table


def table_console() -> Console:
    """Return a console that prints each text whole, and as it is.

    A line that is too long for the terminal goes on in its next line. Rich would cut it. It would also take
    "[fe80::1]" for markup, and "fe80:a:1" for an emoji.
    """
    return _Console(width=_UNLIMITED_WIDTH, highlight=False, markup=False, emoji=False)
