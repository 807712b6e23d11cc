"""`raftcoord upgrade` and `raftcoord verify`: what a cluster needs from time to time."""

from __future__ import annotations

from collections.abc import Sequence

import click

from raftcoord.admin.admin import Comparison
from raftcoord.cli.exits import CommandError
from raftcoord.cli.operator import make_admin, operator_options
from raftcoord.cli.output import echo


@click.command(
    short_help="Let the cluster use what a new release brought.",
    epilog="\b\nExamples:\n  raftcoord upgrade --check\n  raftcoord upgrade",
)
@click.option("--check", is_flag=True, help="Only check whether the version can be raised.")
@operator_options
def upgrade(check: bool) -> None:
    """Raise the cluster's version, after a new release was installed on all replicas.

    Until then every replica can go back to the old release. Afterwards none can, and clients may use what the
    new release brought. Exit code 1 if a replica holds the version back.
    """
    before, after = make_admin().upgrade(check=check)
    if before == after:
        echo(f"The cluster has version {after}, the newest one that its releases know.")
    elif check:
        echo(f"The cluster has version {before}. All replicas know version {after}: run `raftcoord upgrade`.")
    else:
        echo(f"The cluster has version {after} now. Replicas cannot go back to a release without it.")


@click.command(epilog="\b\nExample:\n  raftcoord verify")
@operator_options
def verify() -> None:
    """Compare the states of all replicas. They must be equal, byte for byte.

    If a majority agrees, a replica with another state stops, and must be replaced. Exit code 1 if there is
    one, if a voter is not connected, or if too few replicas could be compared.
    """
    echo(format_verdict(make_admin().verify()))


def format_verdict(comparison: Comparison) -> str:
    """Return what a comparison has found. Raises CommandError if there is something to do."""
    skipped = (
        f" Not compared: {_join_names(comparison.skipped)}; repeat the command later."
        if comparison.skipped
        else ""
    )
    if comparison.absent:
        skipped += f" Not connected: {_join_names(comparison.absent)}; look into the log there, it may have stopped for good."
    if comparison.different and comparison.majority:
        replace = " and ".join(
            f"`raftcoord member replace {name} --peer HOST:PORT`" for name in comparison.different
        )
        raise CommandError(
            f"{_join_names(comparison.different)} differed from {_join_names(comparison.same)}, and stopped for good: "
            f"keep the data folder for an examination, and run {replace}.{skipped}"
        )
    if comparison.different:
        raise CommandError(
            f"{_join_names((*comparison.same, *comparison.different))} differ, and no majority agrees, so none of them "
            f"stops: make a backup, and report this.{skipped}"
        )
    if not comparison.majority:
        raise CommandError(f"too few replicas could be compared.{skipped}")
    verdict = f"{_join_names(comparison.same)} {'has' if len(comparison.same) == 1 else 'have'} the same state.{skipped}"
    if comparison.absent:
        raise CommandError(verdict)
    return verdict


def _join_names(names: Sequence[str]) -> str:
    """Return names as in a sentence."""
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last
