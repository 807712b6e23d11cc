"""`raftcoord status`: cluster health and the state of each replica."""

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

import click

from raftcoord.admin.balancer import address_of
from raftcoord.admin.summary import summarize_all
from raftcoord.cli.exits import CommandError, Exit
from raftcoord.cli.operator import has_token, make_admin, make_command_formatter, operator_options
from raftcoord.cli.options import Duration
from raftcoord.cli.output import echo
from raftcoord.cli.tables import make_table, table_console
from raftcoord.console.catch_up import catch_up_problems
from raftcoord.console.commands import DEFAULT_FORMATTER, CommandFormatter
from raftcoord.console.health import (
    Problem,
    find_problems,
    is_stale_address,
    replica_label,
    replica_role,
    verdict_line,
    verdict_of,
)
from raftcoord.console.texts import json_text, objects_text, size_text, uptime_text
from raftcoord.console.usage import fetch_full_prefixes
from raftcoord.protocol.cluster_identity import describe_cluster
from raftcoord.protocol.sanitize import escape_controls

_QUOTA_NOTES = {
    "full": ", full: new data is rejected",
    "overfull": ", overfull: new data, locks, leases, waits and events are rejected",
}
_COLUMNS = ("replica", "address", "role", "lag", "log", "uptime")
_POLL_S: Final = 0.25


@click.command(
    epilog="\b\nExamples:\n  raftcoord status\n  raftcoord status --json | jq .leader\n"
    "  raftcoord status --wait-caught-up 2m"
)
@click.option("--json", "as_json", is_flag=True, help="Print the status as JSON.")
@click.option(
    "--wait-healthy",
    type=Duration(),
    help="Wait up to this long until the cluster is healthy and every voter has joined and caught up. Fail "
    "otherwise.",
)
@click.option(
    "--wait-caught-up",
    type=Duration(),
    help="Wait up to this long until there is a leader and every voter has joined and caught up. Fail "
    "otherwise. Warnings, such as a nearly full store, are only printed. Use it in a rolling restart.",
)
@operator_options
def status(as_json: bool, wait_healthy: float | None, wait_caught_up: float | None) -> int:
    """Show the leader and the health of each replica.

    The first line is the verdict: HEALTHY, DEGRADED or UNAVAILABLE, with the reason.

    One address is enough, because a replica reports its peers. If the addresses belong to several clusters,
    each cluster is shown separately.

    Lag is the number of log entries that a replica has yet to apply. Session and object counts come from the
    leader, or from the most up-to-date replica if no leader is reachable.

    Exits with 1 if there is no leader or more than one cluster, and with 3 if no replica is reachable. A
    degraded cluster exits with 0, or with 1 after --wait-healthy.
    """
    if wait_healthy is not None and wait_caught_up is not None:
        raise click.UsageError("pass only one of --wait-healthy and --wait-caught-up")
    wait_s = wait_healthy if wait_caught_up is None else wait_caught_up
    commands = make_command_formatter()
    summary, problems, obstacle = _diagnose(commands, wait_s, ignores_warnings=wait_caught_up is not None)
    reasons = [problem.text for problem in problems]
    if as_json:
        echo(json_text({**summary, "verdict": verdict_of(summary, problems).lower(), "reasons": reasons}))
    else:
        echo(escape_controls(verdict_line(summary, problems)))
        _print_clusters(summary, commands)
    if wait_s is not None and obstacle:
        state = "is not healthy" if wait_caught_up is None else "has not caught up"
        code = Exit.NO if summary["reachable"] else Exit.UNREACHABLE
        raise CommandError(f"the cluster {state} after {wait_s:g} s: {obstacle}", code)
    if not summary["reachable"]:
        return Exit.UNREACHABLE
    return Exit.OK if summary["leader"] is not None else Exit.NO


def _diagnose(
    commands: CommandFormatter, wait_s: float | None, *, ignores_warnings: bool
) -> tuple[dict[str, Any], list[Problem], str]:
    """Wait up to `wait_s`. Return the summary, its problems, and what the wait still lacks, if anything."""
    admin, deadline = make_admin(), time.monotonic() + (wait_s or 0)
    commit_index = 0
    while True:
        summary = summarize_all(admin.statuses())
        obstacles = problems = [each for each in find_problems(summary, commands) if not each.is_advisory]
        if wait_s is not None and (not problems or (ignores_warnings and summary["leader"] is not None)):
            # Under load, followers always trail the newest commit, so compare with the previous poll.
            obstacles = catch_up_problems(summary, commit_index or summary["commit_index"])
            problems = [*problems, *obstacles]
        if not obstacles or time.monotonic() >= deadline:
            return summary, problems, obstacles[0].text if obstacles else ""
        commit_index = summary["commit_index"] if summary["leader"] else 0
        time.sleep(_POLL_S)


def _store_line(summary: dict[str, Any]) -> str:
    used, limit = summary["store_bytes"], summary["store_bytes_max"]
    line = f"store: {size_text(used)}"
    if limit:
        line += f" of {size_text(limit)} ({100 * used // limit} %)"
        if summary["store_limit_of"]:
            line += f", limited by {', '.join(summary['store_limit_of'])}"
    return line + _QUOTA_NOTES.get(summary["fullness"], "")


def _print_clusters(summary: dict[str, Any], commands: CommandFormatter) -> None:
    if not summary["clusters"]:
        _print_summary(
            summary, commands, fetch_full_prefixes(make_admin()) if summary["prefixes_full"] else ()
        )
        return
    console = table_console()
    for cluster in summary["clusters"]:
        # Commands refuse addresses that lead to several clusters.
        addresses = dict.fromkeys(address_of(row["address"]) for row in cluster["replicas"])
        _print_summary(cluster, replace(commands, address=",".join(addresses)))
        console.print()
    for row in summary["replicas"]:
        console.print(
            f"not in a cluster: {row['address']}"
            if row["reachable"]
            else f"{replica_role(row)}: {row['error']}"
        )
    console.print(summary["problem"])


def _print_summary(
    summary: dict[str, Any], commands: CommandFormatter = DEFAULT_FORMATTER, full_prefixes: Sequence[str] = ()
) -> None:
    rows = summary["replicas"]
    commands = replace(commands, lacks_token=summary["access"] == "closed" and not has_token())
    table = make_table(_COLUMNS)
    for row in rows:
        is_stale = not row["reachable"] and is_stale_address(summary, row)
        cells = [replica_label(row, rows), row["address"], "not a member" if is_stale else replica_role(row)]
        if row["reachable"]:
            cells += [f"{row['lag']:,}", size_text(row["log_bytes"]), uptime_text(row["uptime_s"])]
        table.add_row(*cells, *[""] * (len(_COLUMNS) - len(cells)))
    console = table_console()
    console.print(table)
    if summary["reachable"]:
        console.print(f"\n{commands.complete(_format_summary(summary))}")
    for problem in find_problems(summary, commands, full_prefixes=full_prefixes):
        # If no replica responded, the address or the token is not worth repeating.
        text = commands.complete(problem.text) if summary["reachable"] else problem.text
        console.print(escape_controls(str(problem._replace(text=text))))


def _format_summary(summary: dict[str, Any]) -> str:
    """Format the cluster-wide summary, as reported by the reachable replicas."""
    lines = [f"leader: {summary['leader'] or 'none'}   term: {summary['term']}"]
    if summary["is_applied"]:
        objects = objects_text(summary["objects"])
        lines[0] += f"   sessions: {summary['sessions']}   objects: {objects}"
    if summary["founders"]:
        lines.append(f"cluster: {describe_cluster(summary['founders'])}")
    if summary["is_applied"]:
        upgrade = f"   ({summary['upgrade']})" if summary["upgrade"] else ""
        lines += [f"version: {summary['cluster_version']}{upgrade}", _store_line(summary)]
    else:
        lines.append("store: unknown until a leader is elected")
    checked = [
        f"{replica_label(row, summary['replicas'])} {uptime_text(row['disk_checked_ago_s'])} ago"
        for row in summary["replicas"]
        if row["reachable"] and row["disk_checked_ago_s"] is not None
    ]
    if checked:
        lines.append(f"disks checked: {', '.join(checked)}")
    return "\n".join(lines)
