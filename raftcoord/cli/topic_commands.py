"""`raftcoord topic …`."""

from __future__ import annotations

import json
from typing import Any

import click

from raftcoord import Pub, aio
from raftcoord.cli.exits import CommandError
from raftcoord.cli.options import CommandWithValues, Duration, address_option, connected_client
from raftcoord.cli.output import echo, echo_best_effort
from raftcoord.cli.pipe_reader import PipeReader
from raftcoord.cli.stdin_lines import check_source, put_lines, stdin_options
from raftcoord.cli.values import parse_value, print_value
from raftcoord.console.texts import json_text
from raftcoord.objects.topic.handle import RETENTION_BYTES, RETENTION_COUNT, START


@click.group(no_args_is_help=False)
def topic() -> None:
    """Publish messages and subscribe to them. Messages are JSON, or else text."""


@topic.command(
    "publish",
    cls=CommandWithValues,
    epilog="""\b
Examples:
  raftcoord topic publish news '{"id": 7}' --retain-for 1h
  tail -f app.log | raftcoord topic publish log --stdin --raw""",
)
@click.argument("name")
@click.argument("messages", nargs=-1)
@stdin_options
@click.option("--raw", is_flag=True, help="Take the messages as text even if they are JSON.")
@click.option(
    "--retain-count",
    type=click.IntRange(min=1),
    default=RETENTION_COUNT,
    show_default=True,
    help="How many messages the topic retains.",
)
@click.option(
    "--retain-bytes",
    type=click.IntRange(min=1),
    default=RETENTION_BYTES,
    show_default=True,
    help="How many bytes of messages the topic retains.",
)
@click.option("--retain-for", type=Duration(), help="How long it retains a message.  [default: for ever]")
@address_option
def publish(
    name: str,
    messages: tuple[str, ...],
    stdin: bool,
    raw: bool,
    retain_count: int,
    retain_bytes: int,
    retain_for: float | None,
    encoding: str | None,
) -> None:
    """Publish messages, all or none, and print the offset of the first one.

    With --stdin, each line is a message. Lines are published as they come: those that come together, up to
    10,000, all or none.
    """
    check_source(messages, stdin)
    values = [parse_value(message, raw=raw) for message in messages]
    with connected_client() as client:
        pub = Pub(
            name,
            client=client,
            retention_count=retain_count,
            retention_bytes=retain_bytes,
            retention_age=retain_for,
        )
        if stdin:
            offsets: list[int] = []

            def put(lines: list[Any]) -> None:
                offsets.append(pub.put_many(lines).start)
                if len(offsets) == 1:
                    echo_best_effort(str(offsets[0]))

            put_lines(put, encoding, raw=raw)
        else:
            echo(pub.put_many(values).start)


@topic.command(
    "subscribe", epilog="\b\nExample:\n  raftcoord topic subscribe news | while read message; do …; done"
)
@click.argument("name")
@click.option("--from-start", is_flag=True, help="Begin with the oldest message that is retained.")
@click.option("--from-offset", type=click.IntRange(min=0), help="Begin at this offset.")
@click.option("--count", type=click.IntRange(min=1), help="End after this many messages.  [default: never]")
@click.option("--timeout", type=Duration(), help="End with exit code 1 if no message comes for so long.")
@click.option("--from-followers", is_flag=True, help="Fetch from a follower, to relieve the leader.")
@click.option("--raw", is_flag=True, help="Print messages only, text without quotes and bytes as they are.")
@address_option
def subscribe(
    name: str,
    from_start: bool,
    from_offset: int | None,
    count: int | None,
    timeout: float | None,
    from_followers: bool,
    raw: bool,
) -> None:
    """Print messages as they are published, from now on or from an earlier offset.

    Prints one line of JSON for each: {"offset": …, "message": …}. If the topic has dropped messages before
    they were read, a line {"missed": …} has their number.
    """
    if from_start and from_offset is not None:
        raise click.UsageError("--from-start and --from-offset exclude each other")
    with connected_client() as client:
        start = START if from_start else from_offset
        reader = PipeReader()
        sub = aio.Sub[Any](name, start, client=client.aio, read_from_followers=from_followers)
        received, missed = 0, 0
        while count is None or received < count:
            message = client.run(reader.run_while_open(sub.get(timeout)))
            received += 1
            if raw:
                print_value(message, raw=True)
                continue
            if sub.missed > missed:
                echo(json.dumps({"missed": sub.missed - missed}), flush=True)
                missed = sub.missed
            line = {"offset": sub.offset - 1, "message": message}
            echo(json_text(line), flush=True)


@topic.command("status", epilog="\b\nExample:\n  raftcoord topic status news")
@click.argument("name")
@address_option
def status(name: str) -> None:
    """Print the offsets of the oldest and of the next message, and the bytes retained, as JSON."""
    with connected_client() as client:
        echo(json.dumps(Pub(name, client=client).status()._asdict()))


@topic.command("delete", epilog="\b\nExample:\n  raftcoord topic delete news")
@click.argument("name")
@address_option
def delete(name: str) -> None:
    """Delete a topic with its messages. Exit code 1 if it does not exist."""
    with connected_client() as client:
        if not Pub(name, client=client).delete():
            raise CommandError(f"topic {name!r} does not exist")
