"""`raftcoord backup`, `restore` and `recover`."""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path
from typing import Final, NoReturn

import click
from rich.console import Console
from rich.progress import Progress

from raftcoord.admin.admin import Admin
from raftcoord.backup.backup_file import BackupInfo, check_target, open_backup
from raftcoord.backup.lineage import Rotation
from raftcoord.backup.recover import LogComparison, compare_data_directories
from raftcoord.backup.recover import recover as recover_from
from raftcoord.backup.restore import NewCluster, format_utc_time
from raftcoord.backup.restore import restore as restore_to
from raftcoord.cli.exits import CommandError, Exit, interrupt, reject_on_windows
from raftcoord.cli.operator import make_admin, operator_options
from raftcoord.cli.options import Duration, combine_options
from raftcoord.cli.output import echo, echo_best_effort
from raftcoord.console.texts import name_text
from raftcoord.protocol.cluster_identity import describe_cluster
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.runtime.clock import wall_clock_ms

RETRY_S: Final = 60.0  # after a backup failed, if --every is longer than that


class _TakeByDefault(click.Group):
    """`backup FILE` takes one; `backup inspect FILE` reads it."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, args if args[:1] == ["inspect"] else ["take", *args])


class _Take(click.Command):
    """Does not show the name that nobody needs to type."""

    def format_usage(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        formatter.write_usage("raftcoord backup", " ".join(self.collect_usage_pieces(ctx)))


@click.group(cls=_TakeByDefault, add_help_option=False)
def backup() -> None:
    """Copy the running store to a file, or inspect such a file."""


@backup.command(
    "take",
    cls=_Take,
    epilog="\b\nExamples:\n  raftcoord backup store.backup\n"
    "  raftcoord backup store.backup --every 1h --keep 24\n  raftcoord backup inspect store.backup",
)
@click.argument("file", type=click.Path(dir_okay=False))
@click.option("--every", type=Duration(), help="Take a backup again and again until Ctrl-C.")
@click.option(
    "--keep", type=click.IntRange(min=1), help="With --every: keep this many backups, and delete older ones."
)
@operator_options
def take(file: str, every: float | None, keep: int | None) -> None:
    """Copy the running store to FILE, with everything that was acknowledged before.

    Clients can continue to work meanwhile. An older FILE is replaced when the new one is complete.
    With --every, each name gets the time: store.backup becomes store-20261231T235959Z.backup.
    """
    if every is None and keep is not None:
        raise click.UsageError("--keep needs --every")
    if every is not None and every < 1:
        raise click.UsageError("--every must be at least 1s")
    admin = make_admin()
    signal.signal(signal.SIGTERM, interrupt)  # so that an unfinished file is removed
    if every is not None:
        _take_periodically(admin, file, every, keep)
    _print_backup_info(file, _take_backup(admin, file))


def _take_periodically(admin: Admin, file: str, every_s: float, keep: int | None) -> NoReturn:
    """Take one backup after the other until the process is stopped."""
    check_target(file)
    rotation = Rotation(file, keep or sys.maxsize)
    while True:
        started_at = time.monotonic()
        path = rotation.path_at(wall_clock_ms())
        pause_s = every_s
        try:
            info = _take_backup(admin, str(path))
        except (RaftcoordError, OSError) as error:
            pause_s = min(every_s, RETRY_S)
            echo_best_effort(
                f"raftcoord: no backup was taken: {error}; next try in {pause_s:g} s", sys.stderr
            )
        else:
            _print_backup_info(str(path), info)
            _prune_backups(rotation, path)
        time.sleep(max(0.0, started_at + pause_s - time.monotonic()))


def _prune_backups(rotation: Rotation, newest: Path) -> None:
    """Remove the oldest backups, unless the newest one does not continue them."""
    try:
        lineage_error = rotation.lineage_error(newest)
        if lineage_error is not None:
            echo_best_effort(
                f"raftcoord: WARNING: {newest} does not continue the backups before it: {lineage_error}. "
                "None was removed. Check the addresses. After a restore, delete the older ones yourself",
                sys.stderr,
            )
            return
        for removed in rotation.remove_oldest(newest):
            echo_best_effort(f"removed {removed}")
    except OSError as error:
        echo_best_effort(f"raftcoord: older backups were not removed: {error}", sys.stderr)


def _take_backup(admin: Admin, path: str) -> BackupInfo:
    console = Console(stderr=True)
    with Progress(console=console, transient=True, disable=not console.is_terminal) as progress:
        bar = progress.add_task("backup", total=None)
        return admin.backup(path, lambda done, total: progress.update(bar, completed=done, total=total))


def _print_backup_info(path: str, info: BackupInfo) -> None:
    echo_best_effort(f"{path}: {info.size_bytes:,} bytes from {info.replica}, up to entry {info.index}")


@backup.command("inspect", epilog="\b\nExample:\n  raftcoord backup inspect store.backup")
@click.argument("file", type=click.Path(exists=True, dir_okay=False))
def inspect(file: str) -> None:
    """Verify the backup in FILE, and print what is in it. Exit code 1 if it is damaged."""
    with open_backup(file) as opened:
        info, contents = opened.info, opened.examine()
    counts = dict(contents.counts)
    sessions = counts.pop("sessions", 0)
    lines = {
        "taken": format_utc_time(info.taken_at_ms),
        "from": f"replica {info.replica} at {info.address}, raftcoord {info.release}",
        "identity": info.identity,
        "cluster": describe_cluster(info.founders),
        "log": f"up to entry {info.index} of term {info.term}",
        "objects": _format_counts(counts),
        "sessions": f"{sessions}, which end when it is restored",
        "state": f"whole, {info.size_bytes:,} bytes",
    }
    if "version" in contents.facts:
        lines["version"] = str(contents.facts["version"])
    width = max(map(len, lines))
    for name, text in lines.items():
        echo(f"{name:<{width}}  {text}")


def _format_counts(counts: dict[str, int]) -> str:
    """Return the numbers of objects; "store" has what the store notes for itself."""
    shown = (f"{count} {kind}" for kind, count in counts.items() if count and kind != "store")
    return ", ".join(shown) or "none"


without_options = combine_options(
    click.option(
        "--without-tokens",
        is_flag=True,
        help="Begin without the old tokens: some may have been removed since.",
    ),
    click.option(
        "--without-schedules",
        is_flag=True,
        help="Begin without the old schedules, such as in a copy for tests.",
    ),
)


@click.command(
    short_help="Begin a new cluster with a backup.",
    epilog="\b\nExample:\n  raftcoord restore store.backup --data-dir data --name r1\n"
    "  raftcoord serve --name r1 --data-dir data",
)
@click.argument("file", type=click.Path(exists=True, dir_okay=False))
@click.option(
    "--data-dir", required=True, type=click.Path(file_okay=False), help="The data folder to create."
)
@click.option("--name", required=True, help="The name of the new cluster's first replica.")
@without_options
def restore(file: str, data_dir: str, name: str, **without: bool) -> None:
    """Begin a new cluster with the backup in FILE: create the data folder of its first replica.

    Start that replica, then let others join it. All sessions have ended, and their locks are released.
    Replicas of the old cluster cannot join the new one.
    """
    reject_on_windows("replicas run")
    info, new_cluster = restore_to(file, data_dir, name, **without)
    echo(
        f"restored the store of {format_utc_time(info.taken_at_ms)}: {_format_counts(_object_counts(new_cluster))}"
    )
    _print_next_steps(new_cluster)


def _object_counts(new_cluster: NewCluster) -> dict[str, int]:
    return {
        kind: new_cluster.counts[kind]
        for kind in new_cluster.counts
        if kind not in ("sessions", "waiters", "answers")
    }


def _print_next_steps(new_cluster: NewCluster) -> None:
    if new_cluster.ended_sessions:
        echo(f"{new_cluster.ended_sessions} sessions of the old cluster have ended")
    if new_cluster.tokens:
        echo(
            f"these tokens count again, also if they were removed since: {', '.join(new_cluster.tokens)}; they need "
            "the `secret` of the old replicas, as `secret` or `secret_old`. --without-tokens leaves them out"
        )
    _print_schedules(new_cluster)
    echo(
        f"start the new cluster: raftcoord serve --name {new_cluster.name} --data-dir {new_cluster.data_dir}"
    )
    echo('if other replicas have joined it, write their peer addresses into its settings: join = "HOST:PORT"')


def _print_schedules(new_cluster: NewCluster) -> None:
    """Say what the new cluster puts into queues as soon as it has started."""
    if new_cluster.schedule_count:
        names = ", ".join(map(name_text, new_cluster.schedules))
        others = new_cluster.schedule_count - len(new_cluster.schedules)
        echo(
            f"these schedules go on in the new cluster: {names}{f' and {others:,} more' if others else ''}; "
            "`raftcoord schedule rm NAME` removes one there, --without-schedules leaves all out"
        )
    if new_cluster.denied_count:
        echo(
            f"schedules that put nothing, because no token permits them any more: {new_cluster.denied_count:,}; "
            "`raftcoord schedule ls` will show them"
        )


@click.command(
    short_help="Save what is left if most replicas are lost.",
    epilog="\b\nExample:\n  raftcoord recover --data-dir r1 --data-dir r3\n"
    "  raftcoord recover --data-dir r1 --data-dir r3 --yes --to new",
)
@click.option(
    "--data-dir", "folders", multiple=True, required=True, type=click.Path(exists=True, file_okay=False),
    help="A data folder that is left; repeat the option for each.",
)  # fmt: skip
@click.option("--yes", is_flag=True, help="Begin a new cluster with the folder that has the newest entry.")
@click.option("--to", type=click.Path(file_okay=False), help="With --yes: the data folder to create.")
@click.option("--name", help="With --yes: the first replica's name.  [default: that of the old one]")
@without_options
def recover(folders: tuple[str, ...], yes: bool, to: str | None, name: str | None, **without: bool) -> None:
    """Save what is left of a cluster that has lost the majority of its replicas.

    Compares the data folders that are left. Shows which one has the newest entry, and what may be missing.
    The folders are not changed. Stop their replicas first.
    """
    reject_on_windows("replicas run")
    if yes != (to is not None):
        raise click.UsageError("--yes and --to need each other")
    if to is not None and os.path.realpath(to) in map(os.path.realpath, folders):
        raise click.UsageError(f"{to} is an old folder, which is not changed: give a new one with --to")
    with compare_data_directories(folders) as comparison:
        _print_comparison(comparison)
        most_up_to_date = comparison.most_up_to_date
        if to is None:
            options = " ".join(f"--data-dir {data_dir}" for data_dir in folders)
            echo(
                f"begin a new cluster with {most_up_to_date.path}: raftcoord recover {options} --yes --to NEW_FOLDER"
            )
            return
        name = name or (None if most_up_to_date.owner is None else most_up_to_date.owner.name)
        if name is None:
            raise CommandError(
                "the name of the old replica is not known: give the new one with --name", Exit.USAGE
            )
        new_cluster = recover_from(most_up_to_date, to, name, **without)
    echo(f"recovered {_format_counts(_object_counts(new_cluster))}")
    _print_next_steps(new_cluster)


def _print_comparison(comparison: LogComparison) -> None:
    for replica in comparison.replicas:
        term, index = replica.last
        snapshot = f"snapshot up to {replica.snapshot_index}" if replica.snapshot_index else "no snapshot"
        mark = ", goes furthest" if replica is comparison.most_up_to_date else ""
        echo(f"{replica.path}: replica {replica.id}, last entry {index} of term {term}, {snapshot}{mark}")
        for defect in replica.defects:
            echo(f"  damaged or missing: {defect}")
    echo(comparison.verdict)
