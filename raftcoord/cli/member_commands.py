"""`raftcoord member …`: the replicas that belong to the cluster."""

from __future__ import annotations

from typing import Any

import click

from raftcoord.admin.admin import Admin
from raftcoord.cli.operator import make_admin, operator_options
from raftcoord.cli.output import echo
from raftcoord.cli.tables import make_table, table_console
from raftcoord.console.texts import json_text

_COLUMNS = ("replica", "standing", "peer address", "client address", "behind", "problem")
peer_option = click.option(
    "--peer", metavar="HOST:PORT", required=True, help="The address at which other replicas reach it."
)


@click.group(no_args_is_help=False)
def member() -> None:
    """Add, remove, replace and move replicas, or let one lead, while the cluster runs."""


@member.command("list", epilog="\b\nExample:\n  raftcoord member list")
@click.option("--json", "as_json", is_flag=True, help="Print a JSON list.")
@operator_options
def list_(as_json: bool) -> None:
    """Show all members, and the replicas that may join."""
    members = make_admin().members()
    if as_json:
        echo(json_text(members))
    else:
        table_console().print(make_table(_COLUMNS, map(_cells, members)))


def _cells(member: dict[str, Any]) -> tuple[str, ...]:
    standing = f"{member['standing']}, leads" if member["is_leader"] else str(member["standing"])
    behind = "?" if member["behind"] is None else f"{member['behind']:,}"
    name = member["name"] if member["id"] in ("", member["name"]) else f"{member['name']} ({member['id']})"
    problem = "" if member["connected"] else member["problem"] or "not connected"
    return name, standing, member["peer_address"], member["client_address"], behind, problem


@member.command("add", epilog="\b\nExample:\n  raftcoord member add r4 --peer host4:7401")
@click.argument("name")
@peer_option
@click.option(
    "--learner", is_flag=True, help="A replica without a vote: it copies the data and serves subscriptions."
)
@operator_options
def add(name: str, peer: str, learner: bool) -> None:
    """Let a new replica join.

    Start it with an empty folder, and with the members under `peers` or `join` in its settings.
    It copies the data first, and becomes a voter by itself once it keeps up.
    """
    admin = make_admin()
    _warn(admin.add_member(name, peer, learner=learner))
    echo(f"{name} may join now: start it at {peer} with an empty folder")
    _print_join(admin)


@member.command("remove", epilog="\b\nExample:\n  raftcoord member remove r4")
@click.argument("name")
@operator_options
def remove(name: str) -> None:
    """Remove a replica for good. Its process stops, and its data folder cannot be used again."""
    _warn(make_admin().remove_member(name))
    echo(f"{name} is removed")


@member.command("replace", epilog="\b\nExample:\n  raftcoord member replace r3 --peer host4:7401")
@click.argument("name")
@peer_option
@operator_options
def replace(name: str, peer: str) -> None:
    """Replace a replica by a new one with the same name.

    Start the new one with an empty folder, the same name, and the members under `peers` or `join`.
    """
    admin = make_admin()
    _warn(admin.replace_member(name, peer))
    echo(f"{name} may be replaced now: start the new one at {peer} with an empty folder")
    _print_join(admin)


@member.command("move", epilog="\b\nExample:\n  raftcoord member move r2 --peer host5:7401")
@click.argument("name")
@peer_option
@operator_options
def move(name: str, peer: str) -> None:
    """Tell the other replicas the new address of this one."""
    _warn(make_admin().move_member(name, peer))
    echo(f"the other replicas now look for {name} at {peer}")


@member.command("lead", epilog="\b\nExample:\n  raftcoord member lead r2")
@click.argument("name")
@operator_options
def lead(name: str) -> None:
    """Let a replica lead, for example before the machine of the present leader restarts."""
    make_admin().lead_member(name)
    echo(f"{name} leads")


def _print_join(admin: Admin) -> None:
    """Print the line with which a replica that has lost its folder founds no cluster of its own."""
    peers = dict.fromkeys(member["peer_address"] for member in admin.members())
    echo("from now on, the settings of every replica begin with this line:")
    echo(f'join = "{",".join(peers)}"')


def _warn(warnings: list[str]) -> None:
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)
