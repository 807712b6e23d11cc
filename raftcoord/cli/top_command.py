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
from raftcoord.cli.operator import open_viewer, operator_options
from raftcoord.cli.options import Duration
from raftcoord.cli.output import echo
from raftcoord.cli.tables import make_table, table_console
from raftcoord.console.overview import Overview, fetch_overview
from raftcoord.console.rows import clients_text, held_for_text, waits_text
from raftcoord.console.schedules import COLUMNS as SCHEDULE_COLUMNS
from raftcoord.console.texts import json_text, name_text
from raftcoord.protocol.sanitize import escape_controls

_COLUMNS: Final = ("object", "kind", "length", "held by", "for", "waiting", "who waits")
_INTERVAL_S_MIN: Final = 0.5
_RESERVED_LINES: Final = 4  # of a screen: the head of the table, and what is around it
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
    with open_viewer() as (client, viewer):
        overview = client.run(fetch_overview(viewer))
        if as_json:
            echo(json_text(overview.as_json()))
            return Exit.OK if overview.summary["reachable"] else Exit.UNREACHABLE
        console = Console(highlight=False, markup=False, emoji=False)
        if not console.is_terminal:
            table_console().print(_render(overview, rows_max=None))
            return Exit.OK if overview.summary["reachable"] else Exit.UNREACHABLE
        try:
            with Live(
                _render_to_fit(overview, console), console=console, screen=True, auto_refresh=False
            ) as live:
                while True:
                    time.sleep(max(every, _INTERVAL_S_MIN))
                    live.update(_render_to_fit(client.run(fetch_overview(viewer)), console), refresh=True)
        except KeyboardInterrupt:
            return Exit.OK


def _render_to_fit(overview: Overview, console: Console) -> RenderableType:
    return _render(overview, rows_max=max(1, console.height - _RESERVED_LINES - len(overview.problems)))


def _render(overview: Overview, *, rows_max: int | None) -> RenderableType:
    """Return all that is shown. Every text is a `Text`: rich looks for markup in others."""
    schedules = _schedule_table(overview, None if rows_max is None else rows_max - len(overview.objects))
    if rows_max is not None and schedules is not None:
        rows_max = max(1, rows_max - schedules.row_count - _LINES_BETWEEN)
    table = make_table(_COLUMNS)
    for info in overview.objects[:rows_max]:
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
        Text(escape_controls(str(problem)), style="bold red" if problem.is_urgent else "yellow")
        for problem in overview.problems
    ]
    below = () if schedules is None else (Text(), schedules)
    return Group(
        Text(overview.headline),
        *problems,
        Text(),
        table if overview.objects else Text(overview.empty_message),
        *below,
    )


def _schedule_table(overview: Overview, lines_free: int | None) -> Table | None:
    """Return the table of schedules: at least its first rows, and more if the screen has room."""
    if not overview.schedules:
        return None
    rows_max = None if lines_free is None else max(_SCHEDULES_MIN, lines_free - _LINES_BETWEEN)
    table = make_table(SCHEDULE_COLUMNS)
    for schedule in overview.schedules[:rows_max]:
        table.add_row(*(Text(cell, no_wrap=rows_max is not None) for cell in schedule.cells))
    return table
