"""`raftcoord top`: who holds what and who waits for it, in a table that stays up to date."""

from __future__ import annotations

import time
from typing import Any, Final

import click
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from raftcoord.cli.exits import Exit
from raftcoord.cli.operator import operator_options, viewing_client
from raftcoord.cli.options import Duration
from raftcoord.cli.output import say
from raftcoord.cli.tables import console_for_tables, table_of
from raftcoord.console.overview import Overview, overview_of
from raftcoord.console.rows import clients_text, held_for_text, waits_text
from raftcoord.console.schedules import COLUMNS as SCHEDULE_COLUMNS
from raftcoord.console.texts import json_text, name_text
from raftcoord.protocol.sanitize import visible

_COLUMNS: Final = ("object", "kind", "length", "held by", "for", "waiting", "who waits")
_EVERY_S_MIN: Final = 0.5
_LINES_ELSEWHERE: Final = 4  # of a screen: the head of the table, and what is around it
_LINES_BETWEEN: Final = 2  # the head of the second table, and an empty line
_SCHEDULES_MIN: Final = 3  # as many are shown in any case


@click.command(epilog="\b\nExamples:\n  raftcoord top\n  raftcoord top --json | jq .problems")
@click.option("--every", type=Duration(), default=2.0, help="How long to wait between two looks (2, 500ms).")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object, and end.")
@operator_options
def top(every: float, as_json: bool) -> int:
    """Show who holds what, and who waits for whom. Ctrl-C ends it.

    What clients wait for comes first, and of that what they wait for longest. The table has no variables and
    events. A second one has the schedules. Any replica answers, also without a leader. If standard output is
    no terminal, it is printed once.
    """
    with viewing_client() as (client, viewer):
        seen = client.run(overview_of(viewer))
        if as_json:
            say(json_text(seen.as_json()))
            return Exit.OK if seen.summary["reachable"] else Exit.UNREACHABLE
        console = Console(highlight=False, markup=False, emoji=False)
        if not console.is_terminal:
            console_for_tables().print(_screen(seen, rows_max=None))
            return Exit.OK if seen.summary["reachable"] else Exit.UNREACHABLE
        try:
            with Live(_fitting(seen, console), console=console, screen=True, auto_refresh=False) as live:
                while True:
                    time.sleep(max(every, _EVERY_S_MIN))
                    live.update(_fitting(client.run(overview_of(viewer)), console), refresh=True)
        except KeyboardInterrupt:
            return Exit.OK


def _fitting(seen: Overview, console: Console) -> RenderableType:
    return _screen(seen, rows_max=max(1, console.height - _LINES_ELSEWHERE - len(seen.problems)))


def _screen(seen: Overview, *, rows_max: int | None) -> RenderableType:
    """Return all that is shown. Every text is a `Text`: rich looks for markup in others."""
    schedules = _schedules(seen, None if rows_max is None else rows_max - len(seen.objects))
    if rows_max is not None and schedules is not None:
        rows_max = max(1, rows_max - schedules.row_count - _LINES_BETWEEN)
    table = table_of(_COLUMNS)
    for info in seen.objects[:rows_max]:
        cells: tuple[Any, ...] = (
            name_text(info.name),
            info.kind,
            "" if info.length is None else f"{info.length:,}",
            clients_text(info.holders),
            held_for_text(info),
            waits_text(info),
            clients_text(info.waiters),
        )
        table.add_row(*(Text(cell, no_wrap=rows_max is not None) for cell in cells))
    problems = [
        Text(visible(str(problem)), style="bold red" if problem.is_urgent else "yellow")
        for problem in seen.problems
    ]
    below = () if schedules is None else (Text(), schedules)
    return Group(Text(seen.head), *problems, Text(), table if seen.objects else Text(seen.why_empty), *below)


def _schedules(seen: Overview, lines_free: int | None) -> Table | None:
    """Return the table of schedules: at least its first rows, and more if the screen has room."""
    if not seen.schedules:
        return None
    rows_max = None if lines_free is None else max(_SCHEDULES_MIN, lines_free - _LINES_BETWEEN)
    table = table_of(SCHEDULE_COLUMNS)
    for schedule in seen.schedules[:rows_max]:
        table.add_row(*(Text(cell, no_wrap=rows_max is not None) for cell in schedule.cells))
    return table
