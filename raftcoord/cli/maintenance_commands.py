"""`raftcoord upgrade` and `raftcoord verify`: what a cluster needs from time to time."""

from __future__ import annotations

from collections.abc import Sequence

import click

from raftcoord.admin.admin import Comparison
from raftcoord.cli.exits import CommandError
from raftcoord.cli.operator import administrator, operator_options
from raftcoord.cli.output import say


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
    before, after = administrator().upgrade(check=check)
    if before == after:
        say(f"The cluster has version {after}, the newest one that its releases know.")
    elif check:
        say(f"The cluster has version {before}. All replicas know version {after}: run `raftcoord upgrade`.")
    else:
        say(f"The cluster has version {after} now. Replicas cannot go back to a release without it.")


@click.command(epilog="\b\nExample:\n  raftcoord verify")
@operator_options
def verify() -> None:
    """Compare the states of all replicas. They must be equal, byte for byte.

    If a majority agrees, a replica with another state stops, and must be replaced. Exit code 1 if there is
    one, if a voter is not connected, or if too few replicas could be compared.
    """
    say(verdict_on(administrator().verify()))


def verdict_on(found: Comparison) -> str:
    """Return what a comparison has found. Raises CommandError if there is something to do."""
    skipped = f" Not compared: {_listed(found.skipped)}; repeat the command later." if found.skipped else ""
    if found.absent:
        skipped += (
            f" Not connected: {_listed(found.absent)}; look into the log there, it may have stopped for good."
        )
    if found.different and found.majority:
        replace = " and ".join(
            f"`raftcoord member replace {name} --peer HOST:PORT`" for name in found.different
        )
        raise CommandError(
            f"{_listed(found.different)} differed from {_listed(found.same)}, and stopped for good: "
            f"keep the data folder for an examination, and run {replace}.{skipped}"
        )
    if found.different:
        raise CommandError(
            f"{_listed((*found.same, *found.different))} differ, and no majority agrees, so none of them "
            f"stops: make a backup, and report this.{skipped}"
        )
    if not found.majority:
        raise CommandError(f"too few replicas could be compared.{skipped}")
    verdict = f"{_listed(found.same)} {'has' if len(found.same) == 1 else 'have'} the same state.{skipped}"
    if found.absent:
        raise CommandError(verdict)
    return verdict


def _listed(names: Sequence[str]) -> str:
    """Return names as in a sentence."""
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last
