"""Shared by many commands: the address, durations, and a client with a session."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from raftcoord import Client
from raftcoord.cli.exits import CommandError, Exit
from raftcoord.client.addresses import ADDRESS_ENVIRONMENT, address_from_environment, parse_addresses
from raftcoord.client.timeouts import parse_timeout
from raftcoord.local.shared_cluster import find_cluster

CONNECT_TIMEOUT_S: Final = 5.0
_NUMBER: Final = re.compile(r"-[0-9]+(\.[0-9]+)?([eE][+-]?[0-9]+)?")  # as in JSON
_F = TypeVar("_F", bound=Callable[..., Any])

if TYPE_CHECKING:
    _SecondsType = click.ParamType[float]
else:
    _SecondsType = click.ParamType  # before click 8.4 it takes no type in brackets


class Duration(_SecondsType):
    """Seconds, or text such as 200ms, 10s, 2m."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            seconds = parse_timeout(value)
        except (TypeError, ValueError):
            self.fail(f"{value!r} is not a duration; write seconds, or 200ms, 10s, 2m", param, ctx)
        if seconds is None:
            self.fail("use --wait to wait for ever", param, ctx)
        return seconds


class CommandWithValues(click.Command):
    """A command that takes values. One that begins with a minus is no option if it is a number.

    The argument VALUE is None for a minus alone, which stands for standard input.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        before_dashes = args[: args.index("--")] if "--" in args else list(args)
        ctx.ignore_unknown_options = True  # click would refuse the numbers as well
        rest = super().parse_args(ctx, args)
        for parameter in self.params:
            if isinstance(parameter, click.Argument):
                given = ctx.params.get(parameter.name or "") or ()
                if given == "-" and given in before_dashes and parameter.name == "value":
                    ctx.params["value"] = None
                    continue
                for value in (given,) if isinstance(given, str) else given:
                    if value in before_dashes and value[:1] == "-" and not _NUMBER.fullmatch(value):
                        if value == "-" and "stdin" in ctx.params:
                            raise click.UsageError("write --stdin to read values from standard input", ctx)
                        raise click.NoSuchOption(value, ctx=ctx)
        return rest


def combine_options(*options: Callable[[Any], Any]) -> Callable[[_F], _F]:
    """Return a decorator that adds these options, in this order."""

    def decorate(command: _F) -> _F:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


def _override_address(context: click.Context, parameter: click.Parameter, address: str | None) -> None:
    """Let the option of a command override the same one before the command's name."""
    if address:
        context.find_root().params["address"] = address


address_option: Final = click.option(  # `addresses` returns it
    "--address",
    metavar="HOST:PORT,…",
    help=f"Addresses of the replicas.  [env: {ADDRESS_ENVIRONMENT}]",
    expose_value=False,
    callback=_override_address,
)
wait_options: Final = combine_options(  # without either, a command does not wait
    click.option("--timeout", type=Duration(), default=0.0, help="How long to wait (5, 200ms, 2m)."),
    click.option("--wait", is_flag=True, help="Wait for ever."),
)


def root_option(name: str) -> str | None:
    """Return an option that counts for all commands, such as `namespace`."""
    value: str | None = click.get_current_context().find_root().params.get(name)
    return value


def cluster_addresses() -> list[str]:
    """Return the addresses: from the command line, or where `Client()` finds them.

    Raises:
        CommandError: there are none.
        click.UsageError: they are invalid.
    """
    text = root_option("address") or address_from_environment() or find_cluster()
    if not text:
        raise CommandError(
            f"no cluster: run `raftcoord up`, use --address HOST:PORT,… or set {ADDRESS_ENVIRONMENT}",
            Exit.UNREACHABLE,
        )
    return parse_address_option(text)


def parse_address_option(text: str) -> list[str]:
    """Return the addresses in a text. Raises click.UsageError."""
    try:
        return list(parse_addresses(text))
    except ValueError as error:
        raise click.UsageError(str(error)) from None


@contextlib.contextmanager
def connected_client(**options: Any) -> Iterator[Client]:
    """Yield a client that has a session.

    Raises:
        NotConnected: no leader could be reached within `CONNECT_TIMEOUT_S` seconds.
    """
    with contextlib.closing(
        Client(cluster_addresses(), namespace=root_option("namespace"), **options)
    ) as client:
        client.connect(timeout=CONNECT_TIMEOUT_S)
        yield client
