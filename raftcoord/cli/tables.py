"""How the command line prints tables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from rich.console import Console
from rich.table import Table

from raftcoord.protocol.sanitize import visible, visible_lines

_WIDE_ENOUGH: Final = 10_000


class _Table(Table):
    """Rich takes away some of the characters that a terminal obeys, and not Escape."""

    def add_row(self, *cells: Any, **options: Any) -> None:
        super().add_row(*(visible(each) if isinstance(each, str) else each for each in cells), **options)


class _Console(Console):
    """See `_Table`."""

    def print(self, *objects: Any, **options: Any) -> None:
        super().print(
            *(visible_lines(each) if isinstance(each, str) else each for each in objects), **options
        )


def table_of(columns: Sequence[str], rows: Iterable[Sequence[str]] = ()) -> Table:
    """Return a table without lines."""
    table = _Table(*columns, box=None, pad_edge=False, header_style="bold")
    for row in rows:
        table.add_row(*row)
    return table


def console_for_tables() -> Console:
    """Return a console that prints each text whole, and as it is.

    A line that is too long for the terminal goes on in its next line. Rich would cut it. It would also take
    "[fe80::1]" for markup, and "fe80:a:1" for an emoji.
    """
    return _Console(width=_WIDE_ENOUGH, highlight=False, markup=False, emoji=False)
