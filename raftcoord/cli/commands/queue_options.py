"""The queue options that several `raftcoord queue` commands accept."""

from collections.abc import Callable
from typing import Any, Final

import click

from raftcoord import (
    Client,
    Queue,
)
from raftcoord.cli.options import (
    CountLimit,
    Duration,
    DurationLimit,
    ObjectName,
    combine_options,
)
from raftcoord.objects.queue.options import DELIVERIES_MAX

maxsize_option: Final = click.option(
    "--maxsize",
    type=CountLimit(min=0),
    help="Queue capacity; 0 means unbounded.  [default: current setting]",
)
time_limit_option: Final = click.option(
    "--time-limit",
    type=DurationLimit(),
    help="How long any claim of this queue may last before its delivery fails; 0 or none means unlimited. "
    "Set --max-deliveries too, or an item that hangs reaches every worker in turn. For Celery and Dramatiq, "
    "prefer the framework's own limit.  [default: current setting]",
)
group_limit_option: Final = click.option(
    "--group-limit",
    type=CountLimit(min=0),
    help="How many items of each group may be in progress or waiting for a retry. 1 keeps each group in "
    "order, and 0 means unlimited.  [default: current setting, at first 1]",
)

retry_options: Final = combine_options(  # the queue's policy for failed deliveries
    click.option(
        "--retry-delay",
        type=Duration(),
        help="Delay before the first retry; doubles after each further failure. If omitted, the queue keeps "
        "its setting.  [default: 1s]",
    ),
    click.option(
        "--max-deliveries",
        type=CountLimit(min=0, max=DELIVERIES_MAX),
        help="Maximum number of deliveries per item; 0 means unlimited. Needs a dead-letter queue, or "
        "--drop-failed.",
    ),
    click.option(
        "--dead-letters",
        metavar="QUEUE",
        type=ObjectName(),
        help="Dead-letter queue for items that reach --max-deliveries, or are rejected or skipped. If "
        "omitted, the queue keeps its setting.",
    ),
    click.option(
        "--drop-failed", is_flag=True, help="Delete items that reach --max-deliveries, without a dead letter."
    ),
)


def _check_group(context: click.Context, parameter: click.Parameter, group: str | None) -> str | None:
    if group == "":  # an unset shell variable must never select all items
        raise click.UsageError("--group must not be empty")
    return group


def group_option(text: str, *, required: bool = False) -> Callable[[Any], Any]:
    """Return the option --group, with this help text."""
    return click.option("--group", required=required, callback=_check_group, help=text)


def check_destination(
    client: Client, name: str, max_deliveries: int | None, dead_letters: str | None, drop_failed: bool
) -> None:
    """Raise click.UsageError unless it is clear where the items that reach --max-deliveries go."""
    if drop_failed and dead_letters is not None:
        raise click.UsageError("--dead-letters and --drop-failed are mutually exclusive")
    is_given = drop_failed or dead_letters is not None
    if max_deliveries and not is_given and Queue(name, client=client).dead_letters() is None:
        raise click.UsageError(
            f"queue {name!r} has no dead-letter queue for the items that reach --max-deliveries: pass "
            "--dead-letters QUEUE to keep them, or --drop-failed to delete them"
        )
