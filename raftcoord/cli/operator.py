"""How the commands for operators get to the cluster: all by the same options, and with the same proof.

That is a token, or the `secret` in the settings of a replica. It counts also where no token is known, such as
at a replica that has restarted and finds no leader.
"""

from __future__ import annotations

import argparse
import contextlib
import os
from collections.abc import Iterator
from typing import Final, NamedTuple

import click

from raftcoord import Admin, Client
from raftcoord.cli.exits import CommandError, Exit
from raftcoord.cli.options import (
    address_option,
    cluster_addresses,
    combine_options,
    parse_address_option,
    root_option,
)
from raftcoord.client.addresses import address_from_environment
from raftcoord.client.token_source import TOKEN_ENVIRONMENT, TOKEN_FILE_ENVIRONMENT, TokenSource
from raftcoord.console.commands import CommandFormatter
from raftcoord.console.viewer import Viewer
from raftcoord.local.shared_cluster import address_of_up
from raftcoord.protocol.addresses import is_local


def _store_config_option(context: click.Context, parameter: click.Parameter, file: str | None) -> None:
    context.find_root().params["config"] = file


operator_options: Final = combine_options(  # `administrator` and `open_viewer` go by them
    click.option(
        "--config",
        metavar="FILE",
        help="Settings of a replica: prove their `secret` in place of a token, to the replica there, or to "
        "those in --address. In a container, the environment has them.",
        expose_value=False,
        callback=_store_config_option,
    ),
    address_option,
)


class _Target(NamedTuple):
    """Where the cluster is, and its `secret` if that is to be proved in place of a token."""

    addresses: list[str]
    secret: str | None = None


def _resolve_target(*, needs_secret: bool = False) -> _Target:
    from raftcoord.server.config.settings import ConfigError
    from raftcoord.server.config.sources import load_config

    file = root_option("config")
    has_token = TOKEN_ENVIRONMENT in os.environ or TOKEN_FILE_ENVIRONMENT in os.environ
    if file is None and (has_token or "RAFTCOORD_DATA_DIR" not in os.environ):
        return _Target(cluster_addresses())
    try:
        settings = load_config(argparse.Namespace(config=file)).config
    except ConfigError as error:
        if file is None and not needs_secret:  # the environment has only a part of them
            return _Target(cluster_addresses())
        raise CommandError(str(error), Exit.USAGE) from None
    if needs_secret and not settings.secret:
        raise CommandError(
            f"{file or 'the environment'}: has no `secret`, and without one there are no tokens"
        )
    # In a container, this variable is about the same cluster; elsewhere, perhaps about another one.
    others = address_from_environment() if file is None else None
    text = root_option("address") or ",".join(filter(None, (settings.local_address, others)))
    return _Target(parse_address_option(text), settings.secret or None)


def make_admin(*, needs_secret: bool = False) -> Admin:
    """Return what operates the cluster.

    Args:
        needs_secret: whether the command is of no use if the replicas have no `secret`.

    Raises:
        CommandError: no cluster is known, or the settings cannot be used.
    """
    target = _resolve_target(needs_secret=needs_secret)
    return Admin(target.addresses, secret=target.secret)


@contextlib.contextmanager
def operator_client() -> Iterator[Client]:
    """Yield a client that proves the same as `administrator`. It has no session until it needs one."""
    target = _resolve_target()
    client = Client(target.addresses, namespace=root_option("namespace"), set_as_default=False)
    if target.secret is not None:
        client.aio.set_token_source(TokenSource.of_secret(target.secret))
    with contextlib.closing(client):
        yield client


@contextlib.contextmanager
def open_viewer() -> Iterator[tuple[Client, Viewer]]:
    """Yield what looks at the cluster, also if it has no leader, and the client that runs it."""
    with operator_client() as client:
        yield client, Viewer(client.aio, make_admin(), make_command_formatter())


def make_command_formatter() -> CommandFormatter:
    """Return what writes commands for the same cluster, as another shell must have them.

    That shell finds the cluster of `raftcoord up`, and probably knows that of other machines, too.
    """
    given, found = root_option("address"), ",".join(_resolve_target().addresses)
    is_local_cluster = all(map(is_local, found.split(",")))
    return CommandFormatter(found if given or (is_local_cluster and found != address_of_up()) else "")
