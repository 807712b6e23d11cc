"""The `raftcoord quota` commands: storage limits per prefix."""

import sys

import click

from raftcoord.cli.exits import CommandError
from raftcoord.cli.operator import make_admin, operator_options
from raftcoord.cli.options import AliasedGroup, given_commands
from raftcoord.cli.output import echo, echo_best_effort, printed_name
from raftcoord.cli.tables import make_table, table_console
from raftcoord.console.texts import json_text
from raftcoord.console.usage import PREFIX_COLUMNS, prefix_cells
from raftcoord.protocol.quota import PrefixUsage


@click.group(cls=AliasedGroup, no_args_is_help=False)
def quota() -> None:
    """Limit the storage that a prefix may use.

    A prefix is a namespace or the first segment of a name, with its slash: crawler/. Over its quota, a prefix
    refuses new data, and all other prefixes keep working.
    """


@quota.command("set", epilog="\b\nExample:\n  raftcoord quota set crawler/ 500MB")
@click.argument("prefix")
@click.argument("size")
@operator_options
def set_(prefix: str, size: str) -> None:
    """Set or change the quota of a prefix.

    SIZE is a number of bytes, or has a unit: kB, MB, GB, KiB, MiB or GiB. Existing data is never deleted.
    """
    _warn_about_namespace(prefix)
    admin = make_admin()
    admin.set_quota(prefix, size)
    _print_table([row for row in admin.quotas() if row.prefix == prefix])


@quota.command("list", epilog="\b\nExample:\n  raftcoord quota list")
@click.option("--json", "as_json", is_flag=True, help="Print the list as JSON.")
@operator_options
def list_(as_json: bool) -> None:
    """List all quotas, and the 20 largest prefixes."""
    rows = make_admin().quotas()
    if as_json:
        echo(json_text([row._asdict() for row in rows]))
    else:
        _print_table(rows)


@quota.command("remove", epilog="\b\nExample:\n  raftcoord quota remove crawler/")
@click.argument("prefix")
@operator_options
def remove(prefix: str) -> None:
    """Remove the quota of a prefix.

    Exits with 1 if the prefix has no quota.
    """
    _warn_about_namespace(prefix)
    if not make_admin().remove_quota(prefix):
        raise CommandError(f"{prefix} has no quota; list the quotas with `raftcoord quota list`")
    echo(f"removed the quota of {prefix}")


def _warn_about_namespace(prefix: str) -> None:
    namespace = given_commands().namespace
    if namespace and prefix != (own := f"{namespace.partition('/')[0]}/"):
        echo_best_effort(
            f"warning: quotas ignore the namespace, so {prefix} is a top-level prefix. The objects in the "
            f"namespace {namespace} count towards the quota of {own}",
            sys.stderr,
        )


def _print_table(rows: list[PrefixUsage]) -> None:
    table_console().print(make_table(PREFIX_COLUMNS, (prefix_cells(row, printed_name) for row in rows)))
