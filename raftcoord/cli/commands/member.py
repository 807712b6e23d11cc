"""The `raftcoord member` commands: membership changes and leadership transfer."""

from typing import Any

import click

from raftcoord.admin.admin import Admin
from raftcoord.admin.discovery import successful_statuses
from raftcoord.cli.operator import make_admin, operator_options
from raftcoord.cli.options import AliasedGroup
from raftcoord.cli.output import echo
from raftcoord.cli.tables import make_table, table_console
from raftcoord.console.texts import json_text
from raftcoord.protocol.errors import RequestImpossible

_COLUMNS = ("replica", "standing", "peer address", "client address", "lag", "problem")
peer_option = click.option(
    "--peer",
    metavar="HOST:PORT",
    required=True,
    help="Peer address at which other replicas reach this replica.",
)


@click.group(cls=AliasedGroup, no_args_is_help=False)
def member() -> None:
    """Change the cluster membership, or transfer leadership."""


@member.command("list", epilog="\b\nExample:\n  raftcoord member list")
@click.option("--json", "as_json", is_flag=True, help="Print the members as JSON.")
@operator_options
def list_(as_json: bool) -> None:
    """List the members, including replicas that have yet to join.

    Exits with 3 if no leader returns the list, also if the token is rejected.
    """
    members = make_admin().members()
    if as_json:
        echo(json_text(members))
    else:
        table_console().print(make_table(_COLUMNS, map(_cells, members)))


def _cells(member: dict[str, Any]) -> tuple[str, ...]:
    standing = f"{member['standing']}, leader" if member["is_leader"] else str(member["standing"])
    behind = "?" if member["behind"] is None else f"{member['behind']:,}"
    name = member["name"] if member["id"] in ("", member["name"]) else f"{member['name']} ({member['id']})"
    problem = "" if member["connected"] else member["problem"] or "not connected"
    return name, standing, member["peer_address"], member["client_address"], behind, problem


@member.command("add", epilog="\b\nExample:\n  raftcoord member add r4 --peer host4:7401")
@click.argument("name")
@peer_option
@click.option(
    "--learner",
    is_flag=True,
    help="Add a non-voting replica, which copies the data and serves subscriptions.",
)
@click.option(
    "--exist-ok", is_flag=True, help="Succeed if this member exists with the same --peer and --learner."
)
@operator_options
def add(name: str, peer: str, learner: bool, exist_ok: bool) -> None:
    """Add a replica to the cluster.

    Start the replica with an empty data directory, and with the current members under `peers` or `join` in
    its configuration file. It copies the data first, and is promoted to voter once it has caught up.
    """
    admin = make_admin()
    try:
        _warn(admin.add_member(name, peer, learner=learner))
    except RequestImpossible:
        if not (exist_ok and _is_member(admin, name, peer, learner=learner)):
            raise
        echo(f"{name} already exists")
        return
    echo(f"{name} can now join: start it at {peer} with an empty data directory")
    _print_join(admin)


def _is_member(admin: Admin, name: str, peer: str, *, learner: bool) -> bool:
    standings = ("learner",) if learner else ("voter", "joining")
    return any(
        (each["name"], each["peer_address"]) == (name, peer) and each["standing"] in standings
        for each in admin.members()
    )


@member.command("remove", epilog="\b\nExample:\n  raftcoord member remove r4")
@click.argument("name")
@operator_options
def remove(name: str) -> None:
    """Remove a replica permanently.

    Its process stops, and its data directory cannot be reused.
    """
    _warn(make_admin().remove_member(name))
    echo(f"removed {name}")


@member.command("replace", epilog="\b\nExample:\n  raftcoord member replace r3 --peer host4:7401")
@click.argument("name")
@peer_option
@operator_options
def replace(name: str, peer: str) -> None:
    """Replace a replica with a new replica of the same name.

    Start the replacement with an empty data directory, the same name, and the current members under `peers`
    or `join`.
    """
    admin = make_admin()
    _warn(admin.replace_member(name, peer))
    echo(f"{name} can now be replaced: start its replacement at {peer} with an empty data directory")
    _print_join(admin)


@member.command("move", epilog="\b\nExample:\n  raftcoord member move r2 --peer host5:7401")
@click.argument("name")
@peer_option
@operator_options
def move(name: str, peer: str) -> None:
    """Change the peer address of a replica."""
    _warn(make_admin().move_member(name, peer))
    echo(f"the peer address of {name} is now {peer}")


@member.command("lead", epilog="\b\nExample:\n  raftcoord member lead r2")
@click.argument("name")
@operator_options
def lead(name: str) -> None:
    """Transfer leadership to a replica.

    Use this before you restart the current leader's machine, for example.
    """
    make_admin().lead_member(name)
    echo(f"{name} is now the leader")


def _print_join(admin: Admin) -> None:
    """Print the setting that leads a replica without data to this cluster."""
    statuses = successful_statuses(admin.statuses()).values()
    has_join = any(status.get("has_join") for status in statuses)
    if not has_join and any(status.get("bootstrap") == "manual" for status in statuses):
        echo("list it under `peers` in every replica's configuration file; the others need no restart")
        return
    peers = dict.fromkeys(member["peer_address"] for member in admin.members())
    echo("put this line at the top of every replica's configuration file:")
    echo(f'join = "{",".join(peers)}"')


def _warn(warnings: list[str]) -> None:
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)
