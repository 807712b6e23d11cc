"""The `raftcoord init` command."""

import click

from raftcoord.cli.operator import make_admin, operator_options
from raftcoord.cli.options import Duration, root_option
from raftcoord.cli.output import echo
from raftcoord.protocol.errors import AuthenticationFailed


@click.command(epilog="\b\nExample:\n  raftcoord init --config /etc/raftcoord.toml")
@click.option("--ignore-backups", is_flag=True, help="Start empty even if a `backup_dir` has backups.")
@click.option(
    "--timeout", type=Duration(), default="30s", show_default=True, help="How long to wait for the replicas."
)
@operator_options
def init(ignore_backups: bool, timeout: float) -> None:
    """Create the cluster, unless it exists.

    Replicas without data wait for this command. All `peers` must be running, without data or backups.
    It is safe to repeat, and succeeds once the cluster has a leader.
    """
    try:
        is_new = make_admin().init(ignore_backups=ignore_backups, timeout=timeout)
    except AuthenticationFailed as error:
        if file := root_option("config"):
            error.add_note(f"The configuration file is {file}")
        raise
    echo("created the cluster" if is_new else "the cluster already exists")
