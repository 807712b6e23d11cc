"""`raftcoord top`: a live table of holders and waiters."""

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
from raftcoord.console.health import verdict_line
from raftcoord.console.overview import Overview, fetch_overview
from raftcoord.console.rows import clients_text, held_for_text, waits_text
from raftcoord.console.schedules import COLUMNS as SCHEDULE_COLUMNS
from raftcoord.console.texts import json_text, name_text
from raftcoord.protocol.sanitize import escape_controls

_COLUMNS: Final = ("object", "kind", "length", "held by", "for", "waiting", "waiters")
_INTERVAL_S_MIN: Final = 0.5
_RESERVED_LINES: Final = 5  # the verdict, the headline, the table header and spacing
_LINES_BETWEEN: Final = 2  # a blank line and the header of the schedule table
_SCHEDULES_MIN: Final = 3  # rows shown even on a full screen


@click.command(epilog="\b\nExamples:\n  raftcoord top\n  raftcoord top --json | jq .problems")
@click.option("--every", type=Duration(), default=2.0, help="Refresh interval, such as 2 or 500ms.")
@click.option("--json", "as_json", is_flag=True, help="Print one snapshot as JSON and exit.")
@operator_options
def top(every: float, as_json: bool) -> int:
    """Show a live view of lock holders, waiters and queues.

    Contended objects come first, ordered by the longest wait. Variables and events are omitted, and schedules
    are listed in a second table. Works without a leader.

    Press Ctrl-C to exit. If standard output is not a terminal, the view is printed once.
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
    """Render the view. Strings are wrapped in `Text`, so that Rich does not parse them as markup."""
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
        Text(escape_controls(verdict_line(overview.summary, overview.problems)), style="bold"),
        Text(overview.headline),
        *problems,
        Text(),
        table if overview.objects else Text(overview.empty_message),
        *below,
    )


def _schedule_table(overview: Overview, lines_free: int | None) -> Table | None:
    """Render as many schedules as fit, but at least `_SCHEDULES_MIN`. Return None if there are none."""
    if not overview.schedules:
        return None
    rows_max = None if lines_free is None else max(_SCHEDULES_MIN, lines_free - _LINES_BETWEEN)
    table = make_table(SCHEDULE_COLUMNS)
    for schedule in overview.schedules[:rows_max]:
        table.add_row(*(Text(cell, no_wrap=rows_max is not None) for cell in schedule.cells))
    return table
