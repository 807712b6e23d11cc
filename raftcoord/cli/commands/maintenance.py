"""Cluster maintenance: `raftcoord upgrade` and `verify`."""

import contextlib
from collections.abc import Sequence
from typing import Any

import click

from raftcoord.admin.admin import Comparison
from raftcoord.cli.exits import CommandError
from raftcoord.cli.operator import make_admin, make_command_formatter, operator_options
from raftcoord.cli.options import given_commands
from raftcoord.cli.output import echo
from raftcoord.protocol.errors import Rejected, RequestImpossible
from raftcoord.protocol.values import unpack_value


@click.command(
    short_help="Finalize a rolling upgrade.",
    epilog="\b\nExamples:\n  raftcoord upgrade --check\n  raftcoord upgrade",
)
@click.option(
    "--check", is_flag=True, help="Check whether the cluster version can be raised, without raising it."
)
@click.option("--force", is_flag=True, help="Upgrade although a queue drops its failed jobs.")
@operator_options
def upgrade(check: bool, force: bool) -> None:
    """Finalize a rolling upgrade by raising the cluster version.

    Run this once all replicas run the new release. It enables the new features and is irreversible: until
    then, any replica can be rolled back. Exits with 1 if a replica blocks the upgrade.

    A queue with a delivery limit and no dead-letter queue blocks version 10. Each is listed with the command
    that keeps its failed jobs.
    """
    admin = make_admin()
    try:
        response = admin.ask_leader("upgrade", check, *[True] * force)
    except RequestImpossible:
        with contextlib.suppress(Rejected):  # a replica blocks the upgrade
            _list_dropping_queues(admin.ask_leader("upgrade", True, True))
        raise
    _list_dropping_queues(response)
    before, after = response["before"], response["after"]
    if before == after:
        echo(f"The cluster is at version {after}, the latest that its replicas support.")
    elif check:
        echo(
            f"The cluster is at version {before}. All replicas support version {after}: run "
            f"`{given_commands()('upgrade')}`."
        )
    else:
        echo(
            f"The cluster is now at version {after}. Replicas cannot be rolled back to a release that "
            "lacks it."
        )
    if response.get("fills_store"):
        echo(
            f"Version {after} counts more of each object's memory, which puts the store over quota. Reads "
            "and deletes work, but new data is rejected until you delete data or raise "
            "`limits.store_bytes_max`."
        )


def _list_dropping_queues(response: dict[str, Any]) -> None:
    """Print the command that keeps the failed jobs of each queue in an upgrade's response."""
    for name in map(unpack_value, response.get("dropping", ())):
        flags = ("--dead-letters", f"{name[-1] if isinstance(name, tuple) and name else name}-dead")
        command = make_command_formatter().for_object(None, ("queue", "configure"), name, flags=flags)
        remedy = command or "call its `configure(dead_letter=…)` in Python"
        echo(f"Queue {name!r} drops its failed jobs. To keep them: {remedy}")


@click.command(epilog="\b\nExample:\n  raftcoord verify")
@operator_options
def verify() -> None:
    """Check that all replicas have identical state.

    A replica whose state differs from the majority stops and must be replaced. Exits with 1 if a replica has
    diverged, a voter is not connected, or too few replicas could be compared.
    """
    echo(format_verdict(make_admin().verify()))


def format_verdict(comparison: Comparison) -> str:
    """Format the result of a corruption check. Raise CommandError if an operator must act."""
    skipped = (
        f" Not compared: {_join_names(comparison.skipped)}; try again later." if comparison.skipped else ""
    )
    if comparison.absent:
        skipped += (
            f" Not connected: {_join_names(comparison.absent)}; check the logs there for a permanent stop."
        )
    if comparison.different and comparison.majority:
        replace = " and ".join(
            f"`raftcoord member replace {name} --peer HOST:PORT`" for name in comparison.different
        )
        raise CommandError(
            f"{_join_names(comparison.different)} diverged from {_join_names(comparison.same)} and "
            f"stopped permanently: keep the data directory for analysis, and run {replace}.{skipped}"
        )
    if comparison.different:
        raise CommandError(
            f"{_join_names((*comparison.same, *comparison.different))} have diverged, but no "
            "majority agrees, so no replica was stopped: take a backup and report this as a "
            f"bug.{skipped}"
        )
    if not comparison.majority:
        raise CommandError(f"too few replicas could be compared.{skipped}")
    verb = "has" if len(comparison.same) == 1 else "have"
    verdict = f"{_join_names(comparison.same)} {verb} the same state.{skipped}"
    if comparison.absent:
        raise CommandError(verdict)
    return verdict


def _join_names(names: Sequence[str]) -> str:
    """Join names as in "r1, r2 and r3"."""
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last
