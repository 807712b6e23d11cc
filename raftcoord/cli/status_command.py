"""`raftcoord status`: the state of all replicas, side by side."""

from __future__ import annotations

from typing import Any

import click

from raftcoord.admin.summary import summarize_all
from raftcoord.cli.exits import Exit
from raftcoord.cli.operator import make_admin, make_command_formatter, operator_options
from raftcoord.cli.output import echo
from raftcoord.cli.tables import make_table, table_console
from raftcoord.console.commands import DEFAULT_FORMATTER, CommandFormatter
from raftcoord.console.health import find_problems, replica_label, replica_role
from raftcoord.console.texts import json_text
from raftcoord.protocol.cluster_identity import describe_cluster
from raftcoord.protocol.sanitize import escape_controls

_QUOTA_NOTES = {
    "full": ", full: it refuses data",
    "overfull": ", more than full: it refuses data, and new locks, leases, waits and events",
}
_COLUMNS = ("replica", "address", "role", "term", "commit", "lag", "log", "uptime")


@click.command(epilog="\b\nExamples:\n  raftcoord status\n  raftcoord status --json | jq .leader")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
@operator_options
def status(as_json: bool) -> int:
    """Show the leader, and the state of each replica. Exit code 1 without a leader, 3 if no replica answers.

    The address of one replica is enough: it names the others. If the addresses lead to several clusters, each
    one is shown apart, and the exit code is 1.

    The lag is the number of log entries that a replica still has to apply. Sessions and objects are those
    of the leader, or of the most advanced replica if no leader answers.
    """
    summary = summarize_all(make_admin().statuses())
    if as_json:
        echo(json_text(summary))
    else:
        _print_clusters(summary, make_command_formatter())
    if not summary["reachable"]:
        return Exit.UNREACHABLE
    return Exit.OK if summary["leader"] is not None else Exit.NO


def _store_line(summary: dict[str, Any]) -> str:
    used, limit = summary["store_bytes"], summary["store_bytes_max"]
    line = f"store: {used:,} B"
    if limit:
        line += f" of {limit:,} B ({100 * used // limit} %)"
        if summary["store_limit_of"]:
            line += f", the limit of {', '.join(summary['store_limit_of'])}"
    return line + _QUOTA_NOTES.get(summary["fullness"], "")


def _print_clusters(summary: dict[str, Any], commands: CommandFormatter) -> None:
    if not summary["clusters"]:
        _print_summary(summary, commands)
        return
    console = table_console()
    for cluster in summary["clusters"]:
        _print_summary(cluster, commands)
        console.print()
    for row in summary["replicas"]:
        console.print(
            f"no cluster: {row['address']}" if row["reachable"] else f"{replica_role(row)}: {row['error']}"
        )
    console.print(summary["problem"])


def _print_summary(summary: dict[str, Any], commands: CommandFormatter = DEFAULT_FORMATTER) -> None:
    rows = summary["replicas"]
    table = make_table(_COLUMNS)
    for row in rows:
        cells = [replica_label(row, rows), row["address"], replica_role(row)]
        if row["reachable"]:
            cells += [str(row[key]) for key in ("term", "commit_index", "lag")]
            cells += [f"{row['log_bytes']:,} B", f"{row['uptime_s']:,.0f} s"]
        table.add_row(*cells, *[""] * (len(_COLUMNS) - len(cells)))
    console = table_console()
    console.print(table)
    if summary["reachable"]:
        console.print(f"\n{_format_summary(summary)}")
    for problem in find_problems(summary, commands):
        console.print(escape_controls(str(problem)))


def _format_summary(summary: dict[str, Any]) -> str:
    """Describe the cluster as those see it who have answered."""
    lines = [f"leader: {summary['leader'] or 'none'}   term: {summary['term']}"]
    if summary["is_applied"]:
        objects = ", ".join(f"{count} {kind}" for kind, count in summary["objects"].items()) or "none"
        lines[0] += f"   sessions: {summary['sessions']}   objects: {objects}"
    if summary["founders"]:
        lines.append(f"cluster: {describe_cluster(summary['founders'])}")
    if summary["is_applied"]:
        upgrade = f"   ({summary['upgrade']})" if summary["upgrade"] else ""
        lines += [f"version: {summary['cluster_version']}{upgrade}", _store_line(summary)]
    else:
        lines.append("store: not known before a replica leads")
    checked = [
        f"{replica_label(row, summary['replicas'])} {row['disk_checked_ago_s'] / 3600:.0f} h ago"
        for row in summary["replicas"]
        if row.get("disk_checked_ago_s") is not None  # release 0.1.0 says nothing of it
    ]
    if checked:
        lines.append(f"disks checked: {', '.join(checked)}")
    return "\n".join(lines)
