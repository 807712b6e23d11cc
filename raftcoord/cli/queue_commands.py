"""`raftcoord queue …`."""

from __future__ import annotations

import functools
import json
from collections.abc import Callable
from itertools import islice
from typing import Final, Unpack

import click

from raftcoord import (
    CallTimeout,
    Claim,
    Client,
    InconsistentOptions,
    OutcomeUnknown,
    Queue,
    QueueClosed,
)
from raftcoord.cli.exits import CommandError, Exit
from raftcoord.cli.guarded_command import (
    EXIT_CODES,
    CommandAfterDashes,
    Grant,
    HoldOptions,
    hold_options,
    run_while_held,
)
from raftcoord.cli.options import (
    CommandWithValues,
    Duration,
    address_option,
    combine_options,
    connected_client,
    wait_options,
)
from raftcoord.cli.output import echo
from raftcoord.cli.queue_get import print_all_items, print_items
from raftcoord.cli.stdin_lines import check_source, put_lines, stdin_options
from raftcoord.cli.values import format_value, parse_value
from raftcoord.console.rows import item_notes, item_row
from raftcoord.console.texts import json_text
from raftcoord.objects.queue.operations import DELIVERIES_MAX, PRIORITY_MAX
from raftcoord.objects.queue.options_handle import ItemsOptions

# Linux allows 128 KiB for one variable with its name; a command with a longer one would not start.
_ITEM_VARIABLE_BYTES_MAX: Final = 100_000

_maxsize_option: Final = click.option(
    "--maxsize", type=click.IntRange(min=0), help="Bound of the queue; 0 for none.  [default: as it is]"
)


_retry_options: Final = combine_options(  # what a queue does with items whose delivery failed
    click.option(
        "--retry-delay",
        type=Duration(),
        help="Wait after the first failure, doubled with each further one.  [default: 1s]",
    ),
    click.option(
        "--max-deliveries",
        type=click.IntRange(min=0, max=DELIVERIES_MAX),
        help="How often an item is delivered at most; 0 for no limit.",
    ),
    click.option(
        "--dead-letters",
        metavar="QUEUE",
        help="Queue for items that were delivered so often.  [default: drop them]",
    ),
)


@click.group(no_args_is_help=False)
def queue() -> None:
    """Put and take items. Values are JSON, or else text."""


@queue.command(
    "put",
    cls=CommandWithValues,
    epilog="""\b
Examples:
  raftcoord queue put jobs '{"id": 7}' '{"id": 8}'
  raftcoord queue put jobs clean-up --delay 10m --key clean-up
  raftcoord queue put jobs 'charge 7' --key 'order 7' --once-for 24h --priority 5
  raftcoord queue put jobs --stdin < jobs.txt""",
)
@click.argument("name")
@click.argument("values", nargs=-1)
@stdin_options
@_maxsize_option
@click.option("--delay", type=Duration(), help="The items join the end of the line after this time.")
@click.option("--key", help="Put nothing if an item with this key waits already.")
@click.option("--once-for", type=Duration(), help="The key also counts until so long after the item is done.")
@click.option("--priority", type=click.IntRange(0, PRIORITY_MAX), default=0, help="Higher ones go first.")
@click.option("--header", "headers", metavar="NAME=TEXT", multiple=True, help="Goes with the items.")
@click.option("--ttl", type=Duration(), help="Drop the items if they still wait so long after they are due.")
@click.option("--raw", is_flag=True, help="Take the values as text even if they are JSON.")
@wait_options
@address_option
def put(
    name: str,
    values: tuple[str, ...],
    stdin: bool,
    encoding: str | None,
    maxsize: int | None,
    delay: float | None,
    key: str | None,
    once_for: float | None,
    priority: int,
    headers: tuple[str, ...],
    ttl: float | None,
    raw: bool,
    timeout: float,
    wait: bool,
) -> None:
    """Put items, all or none. Exit code 1 if the queue is (still) full.

    With --key, an item that waits already is as good as a new one: the exit code is 0.

    With --stdin, each line is an item. Lines are put as they come: those that come together, up to 10,000,
    all or none. With --timeout or --wait, a line waits for room in the queue.
    """
    check_source(values, stdin)
    if key is not None and (stdin or len(values) > 1):
        raise click.UsageError("--key is for a single item")
    if once_for is not None and key is None:
        raise click.UsageError("--once-for needs a --key")
    if ttl == 0:
        raise click.UsageError("--ttl must be above 0")
    if any("=" not in header for header in headers):
        raise click.UsageError("a --header is NAME=TEXT")
    texts = dict(header.split("=", 1) for header in headers)
    labels = ItemsOptions(delay=delay, priority=priority, headers=texts, ttl=ttl)
    items = [parse_value(value, raw=raw) for value in values]
    with connected_client() as client:
        target = Queue(name, maxsize=maxsize, client=client)
        timeout_s = None if wait else timeout
        if stdin:
            put = functools.partial(target.put_many, timeout=timeout_s, **labels)
            put_lines(put, encoding, raw=raw, may_split=timeout_s != 0)
        elif key is None:
            target.put_many(items, timeout=timeout_s, **labels)
        else:
            target.put(items[0], timeout=timeout_s, key=key, once_for=once_for, **labels)


@queue.command("get", epilog="\b\nExample:\n  raftcoord queue get jobs --timeout 1m")
@click.argument("name")
@click.option("--count", type=click.IntRange(1, 10_000), help="Take this many items, all or none.")
@click.option("--all", "drain", is_flag=True, help="Take all present items.")
@click.option("--raw", is_flag=True, help="Print text without quotes, and bytes as they are.")
@wait_options
@address_option
def get(name: str, count: int | None, drain: bool, raw: bool, timeout: float, wait: bool) -> None:
    """Take items from the head and print them, one a line. Exit code 1 if there are (still) too few.

    An item that is not read returns to the queue, for example if the output is a pipe whose reader has ended.
    If an item has a type that only a newer release knows, it is printed packed, as {"base64": …}.
    """
    if drain and count is not None:
        raise click.UsageError("--count and --all exclude each other")
    with connected_client() as client:
        if drain:
            print_all_items(client, name, raw=raw)
        else:
            print_items(client, name, count or 1, None if wait else timeout, raw=raw)


@queue.command(
    "claim",
    cls=CommandAfterDashes,
    epilog=f"""\b
Examples:
  raftcoord queue claim jobs -- ./work.sh
  raftcoord queue claim jobs --max-deliveries 5 --dead-letters failed-jobs -- ./work.sh
  raftcoord queue claim jobs --timeout 0 -- sh -c 'echo "$RAFTCOORD_QUEUE_ITEM"'

{EXIT_CODES}""",
)
@click.argument("name")
@_retry_options
@click.option("--raw", is_flag=True, help="Give the command text without quotes, and bytes as they are.")
@hold_options
@address_option
def claim(
    name: str,
    command: tuple[str, ...],
    retry_delay: float | None,
    max_deliveries: int | None,
    dead_letters: str | None,
    raw: bool,
    **options: Unpack[HoldOptions],
) -> int:
    """Run COMMAND with the first item of a queue, and exit with its status.

    If the command exits with 0, the item is removed. If it exits with another code, the item returns to the
    head of the queue after --retry-delay. If this process crashes, it returns after --ttl.

    --retry-delay, --max-deliveries and --dead-letters belong to the queue. The first command or program that
    gives one sets it, and `raftcoord queue configure` changes it.

    The command reads the item from standard input. It also finds it in RAFTCOORD_QUEUE_ITEM, if it has at
    most 100,000 bytes. Other variables are RAFTCOORD_QUEUE_NAME, RAFTCOORD_QUEUE_DELIVERIES (how often the
    item was delivered, this time included), RAFTCOORD_QUEUE_HEADERS (as JSON) and RAFTCOORD_QUEUE_FENCE, a
    number that grows with every grant.
    If the claim is lost, the command gets SIGTERM and a little later SIGKILL.
    """

    def acquire(client: Client, on_lost: Callable[[], object], timeout: float | None) -> Grant:
        source = Queue(
            name,
            client=client,
            retry_delay=retry_delay,
            deliveries_max=max_deliveries,
            dead_letter=dead_letters,
        )
        try:
            return _make_claim_grant(source.claim(timeout, on_lost=on_lost), raw)
        except (CallTimeout, InconsistentOptions, QueueClosed) as error:
            raise CommandError(str(error), Exit.LOCK_TIMEOUT) from None

    what = f"the claim on an item of queue {name!r}"
    return run_while_held(acquire, command, what=what, env_prefix="RAFTCOORD_QUEUE", **options)


def _make_claim_grant(claimed: Claim, raw: bool) -> Grant:
    item = format_value(claimed.value, raw=raw)
    content, line_end = (item, b"") if isinstance(item, bytes) else (item.encode(), b"\n")
    environment: dict[str, str | bytes] = {
        "NAME": str(claimed.name),
        "DELIVERIES": str(claimed.deliveries),
        "FENCE": str(claimed.fence),
        "HEADERS": json.dumps(claimed.headers),
    }
    if len(content) <= _ITEM_VARIABLE_BYTES_MAX and b"\0" not in content:
        environment["ITEM"] = content

    def release(status: int) -> None:
        try:
            if status == 0:
                claimed.ack()
            else:
                claimed.nack()
        except (OutcomeUnknown, QueueClosed) as error:
            # Not the status of the command: 0 would mean that the item was removed.
            raise CommandError(str(error), Exit.LOCK_LOST) from None

    return Grant(environment, release, content + line_end)


@queue.command(
    "configure", epilog="\b\nExample:\n  raftcoord queue configure jobs --maxsize 1000 --retry-delay 10s"
)
@click.argument("name")
@_maxsize_option
@_retry_options
@click.option(
    "--unused-ttl", type=Duration(), help="Remove the queue if nobody reads it for so long; 0 for never."
)
@address_option
def configure(
    name: str,
    maxsize: int | None,
    retry_delay: float | None,
    max_deliveries: int | None,
    dead_letters: str | None,
    unused_ttl: float | None,
) -> None:
    """Change options of a queue for all programs; the others stay."""
    if all(option is None for option in (maxsize, retry_delay, max_deliveries, dead_letters, unused_ttl)):
        raise click.UsageError("give at least one option")
    with connected_client() as client:
        Queue(name, client=client).configure(
            maxsize,
            retry_delay=retry_delay,
            deliveries_max=max_deliveries,
            dead_letter=dead_letters,
            unused_ttl=unused_ttl,
        )


@queue.command(
    "items",
    epilog="""\b
Examples:
  raftcoord queue items jobs --limit 10
  raftcoord queue items jobs --dead-letters
  raftcoord queue items jobs --json | jq .value""",
)
@click.argument("name")
@click.option("--limit", type=click.IntRange(min=1), help="Show at most so many items.")
@click.option("--dead-letters", is_flag=True, help="Show what the queue could not deliver.")
@click.option("--delayed", is_flag=True, help="Show only the items that wait for their time.")
@click.option("--json", "as_json", is_flag=True, help="Print one line of JSON for each item.")
@address_option
def items(name: str, limit: int | None, dead_letters: bool, delayed: bool, as_json: bool) -> None:
    """Show the items that wait in a queue, in the order in which they will be taken. They stay there.

    Delayed items come last. Claimed ones are not shown.
    """
    with connected_client() as client:
        source: Queue | None = Queue(name, client=client)
        if dead_letters and source is not None:
            source = source.dead_letters()
        if source is None:
            raise CommandError(
                f"queue {name!r} drops what it cannot deliver; `raftcoord queue configure` changes that"
            )
        for item in islice(source.items(delayed=delayed), limit):
            if as_json:
                echo(json_text(item_row(item)))
            else:
                echo("  ".join([json_text(item.plain), *item_notes(item)]))


@queue.command("clear", epilog="\b\nExample:\n  raftcoord queue clear jobs")
@click.argument("name")
@address_option
def clear(name: str) -> None:
    """Remove the items that wait, delayed ones included, and print how many. Claims and options stay."""
    with connected_client() as client:
        echo(Queue(name, client=client).clear())


@queue.command("size", epilog="\b\nExample:\n  raftcoord queue size jobs")
@click.argument("name")
@address_option
def size(name: str) -> None:
    """Print how many items wait in a queue, delayed ones included; 0 if it does not exist."""
    with connected_client() as client:
        echo(Queue(name, client=client).qsize())
