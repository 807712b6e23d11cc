"""`raftcoord schedule …`."""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import Any, Final

import click

from raftcoord.aio import Schedule
from raftcoord.cli.exits import CommandError
from raftcoord.cli.options import Duration, address_option, connected_client
from raftcoord.cli.output import echo
from raftcoord.cli.tables import make_table, table_console
from raftcoord.cli.values import parse_value
from raftcoord.client.client import Client
from raftcoord.console.schedules import COLUMNS, ScheduleView, time_text
from raftcoord.console.texts import json_text, name_text
from raftcoord.objects.schedule.handle import put_now
from raftcoord.objects.schedule.operations import MISSED
from raftcoord.protocol.values import Name

_STATUS_BATCH_SIZE: Final = 100


@click.group(no_args_is_help=False)
def schedule() -> None:
    """Put items into queues at given times. The cluster does it, without any program."""


@schedule.command(
    "ls",
    epilog="""\b
Examples:
  raftcoord schedule ls
  raftcoord schedule ls reports/ --json""",
)
@click.argument("prefix", default="")
@click.option("--json", "as_json", is_flag=True, help="Print one line of JSON for each schedule.")
@address_option
def ls(prefix: str, as_json: bool) -> None:
    """List the schedules, or those whose names begin with PREFIX: what they do, and when."""
    table = make_table(COLUMNS)
    with connected_client() as client:
        names = (info.name for info in client.names(prefix, kind="schedule"))
        while batch := list(islice(names, _STATUS_BATCH_SIZE)):
            for view in client.run(_fetch_schedules(batch, client.aio)):
                if as_json:
                    echo(json_text(view.as_json()))
                else:
                    table.add_row(*view.cells)
    if table.row_count:
        table_console().print(table)


async def _fetch_schedules(names: list[Name], client: Client) -> list[ScheduleView]:
    """Look at schedules; leave out those that were removed meanwhile."""
    statuses = await asyncio.gather(*(Schedule(name, client=client).status() for name in names))
    return [
        ScheduleView(name, status) for name, status in zip(names, statuses, strict=True) if status is not None
    ]


@schedule.command(
    "add",
    epilog="""\b
Examples:
  raftcoord schedule add report --into jobs --cron '0 6 * * mon-fri' --tz Europe/Zurich
  raftcoord schedule add clean-up --into jobs --every 5m --item '{"do": "clean up"}'""",
)
@click.argument("name")
@click.option("--into", metavar="QUEUE", required=True, help="The queue for its items.")
@click.option("--cron", metavar="TIMES", help="Such as '0 6 * * mon-fri', or @daily.")
@click.option("--tz", default="UTC", show_default=True, help="The time zone of --cron.")
@click.option("--every", type=Duration(), help="Instead of --cron: how often.")
@click.option(
    "--missed",
    type=click.Choice(MISSED),
    default=MISSED[0],
    show_default=True,
    help="Which of the times that passed without an item get one later.",
)
@click.option("--item", help="What to put: JSON, or else text.  [default: its name and the due time]")
@address_option
def add(
    name: str, into: str, cron: str | None, tz: str, every: float | None, missed: Any, item: str | None
) -> None:
    """Store a schedule in the cluster, which goes on by itself. One of this name is changed."""
    if (cron is None) == (every is None):
        raise click.UsageError("a schedule needs either --cron '0 6 * * *' or --every 5m")
    if cron is None and tz != "UTC":
        raise click.UsageError("--tz is for --cron: for each night at two, write --cron '0 2 * * *'")
    value = None if item is None else parse_value(item, raw=False)
    with connected_client() as client:
        try:
            handle = Schedule(
                name, into, cron=cron, tz=tz, every=every, missed=missed, item=value, client=client.aio
            )
            client.run(handle.start())
        except (TypeError, ValueError) as error:
            raise click.UsageError(str(error)) from None
        echo(f"due next: {time_text(handle.next_due())}")


@schedule.command("rm", epilog="\b\nExample:\n  raftcoord schedule rm report")
@click.argument("name")
@address_option
def rm(name: str) -> None:
    """Remove a schedule. Programs that run it themselves go on."""
    with connected_client() as client:
        handle = Schedule(name, client=client.aio)
        if client.run(handle.stop()):
            return
        if client.run(handle.status()) is None:
            raise _not_found_error(name)
    raise CommandError(f"schedule {name!r} ends with the programs that run it: nothing else keeps it")


@schedule.command("run", epilog="\b\nExample:\n  raftcoord schedule run report")
@click.argument("name")
@address_option
def run(name: str) -> None:
    """Put the item of a schedule now, as if it were due. Its next time stays."""
    with connected_client() as client:
        queue = client.run(put_now(name, client.aio))
    if queue is None:
        raise _not_found_error(name)
    echo(f"put into {name_text(queue)}")


def _not_found_error(name: str) -> CommandError:
    return CommandError(f"there is no schedule {name!r}; `raftcoord schedule ls` shows what there is")
