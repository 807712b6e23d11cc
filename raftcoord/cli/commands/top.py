"""`raftcoord top`: a live view of the load, and of holders and waiters."""

from __future__ import annotations

import asyncio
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
from raftcoord.console.usage import (
    PREFIX_COLUMNS,
    ROWS_MAX,
    load_cells,
    notable_usage,
    prefix_cells,
    token_text,
    usage_json,
)
from raftcoord.console.viewer import Viewer
from raftcoord.protocol.sanitize import escape_controls
from raftcoord.protocol.usage import UsageReport

_COLUMNS: Final = ("object", "kind", "length", "held by", "for", "waiting", "waiters")
_INTERVAL_S_MIN: Final = 0.5
_RESERVED_LINES: Final = 5  # the verdict, the headline, the table header and spacing
_LINES_BETWEEN: Final = 2  # a blank line and the header of a further table
_SCHEDULES_MIN: Final = 3  # rows shown even on a full screen
_LOAD_COLUMNS: Final = ("busy", "requests/s")
_LINES_PER_USAGE_ROW: Final = 9  # leaves about half of the screen to the other tables


@click.command(epilog="\b\nExamples:\n  raftcoord top\n  raftcoord top --json | jq .problems")
@click.option("--every", type=Duration(), default=2.0, help="Refresh interval, such as 2 or 500ms.")
@click.option("--json", "as_json", is_flag=True, help="Print one snapshot as JSON and exit.")
@operator_options
def top(every: float, as_json: bool) -> int:
    """Show a live view of load, lock holders, waiters and queues.

    Tokens and clients are ranked by busy time: the share of one core that their requests took in the last few
    seconds, summed over the replicas. Idle clients are omitted. The largest prefixes follow, with their
    quotas.

    Contended objects come first, ordered by the longest wait. Variables and events are omitted, and schedules
    are listed in a second table. Works without a leader.

    Press Ctrl-C to exit. If standard output is not a terminal, the view is printed once.
    """
    with open_viewer() as (client, viewer):
        overview, usage = client.run(_fetch(viewer))
        if as_json:
            echo(json_text(overview.as_json() | {"usage": None if usage is None else usage_json(usage)}))
            return Exit.OK if overview.summary["reachable"] else Exit.UNREACHABLE
        console = Console(highlight=False, markup=False, emoji=False)
        if not console.is_terminal:
            table_console().print(_render(overview, usage, rows_max=None))
            return Exit.OK if overview.summary["reachable"] else Exit.UNREACHABLE
        try:
            with Live(
                _render_to_fit(overview, usage, console), console=console, screen=True, auto_refresh=False
            ) as live:
                while True:
                    time.sleep(max(every, _INTERVAL_S_MIN))
                    overview, usage = client.run(_fetch(viewer))
                    live.update(_render_to_fit(overview, usage, console), refresh=True)
        except KeyboardInterrupt:
            return Exit.OK


async def _fetch(viewer: Viewer) -> tuple[Overview, UsageReport | None]:
    return await asyncio.gather(fetch_overview(viewer), viewer.usage())


def _render_to_fit(overview: Overview, usage: UsageReport | None, console: Console) -> RenderableType:
    return _render(
        overview, usage, rows_max=max(1, console.height - _RESERVED_LINES - len(overview.problems))
    )


def _render(overview: Overview, usage: UsageReport | None, *, rows_max: int | None) -> RenderableType:
    """Render the view. Strings are wrapped in `Text`, so that Rich does not parse them as markup."""
    usage_tables = _usage_tables(usage or UsageReport(), rows_max)
    if rows_max is not None:
        rows_max = max(1, rows_max - sum(each.row_count + _LINES_BETWEEN for each in usage_tables))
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
        *(part for each in usage_tables for part in (Text(), each)),
        Text(),
        table if overview.objects else Text(overview.empty_message),
        *below,
    )


def _usage_tables(usage: UsageReport, lines_free: int | None) -> list[Table]:
    """Render the tokens, clients and prefixes. A table without any named row is omitted."""
    usage = notable_usage(usage)
    contents: dict[tuple[str, ...], list[tuple[str, ...]]] = {}
    if any(row.token for row in usage.tokens):
        contents["token", *_LOAD_COLUMNS] = [
            (token_text(row.token), *load_cells(row)) for row in usage.tokens
        ]
    if usage.clients:
        contents["client", "token", *_LOAD_COLUMNS] = [
            (escape_controls(row.client), token_text(row.token), *load_cells(row)) for row in usage.clients
        ]
    if any(row.prefix for row in usage.prefixes):
        contents[PREFIX_COLUMNS] = [prefix_cells(row) for row in usage.prefixes]
    rows_max = ROWS_MAX if lines_free is None else max(1, lines_free // _LINES_PER_USAGE_ROW)
    tables = [make_table(columns) for columns in contents]
    for table, rows in zip(tables, contents.values(), strict=True):
        for cells in rows[:rows_max]:
            table.add_row(*(Text(cell, no_wrap=lines_free is not None) for cell in cells))
    return tables


def _schedule_table(overview: Overview, lines_free: int | None) -> Table | None:
    """Render as many schedules as fit, but at least `_SCHEDULES_MIN`. Return None if there are none."""
    if not overview.schedules:
        return None
    rows_max = None if lines_free is None else max(_SCHEDULES_MIN, lines_free - _LINES_BETWEEN)
    table = make_table(SCHEDULE_COLUMNS)
    for schedule in overview.schedules[:rows_max]:
        table.add_row(*(Text(cell, no_wrap=rows_max is not None) for cell in schedule.cells))
    return table
