"""The `raftcoord event` commands."""

import click

from raftcoord import CallTimeout, Event, NoAnswer, aio
from raftcoord.cli.exits import CommandError, Exit
from raftcoord.cli.options import Duration, ObjectName, address_option, connected_client
from raftcoord.cli.output import echo
from raftcoord.objects.event.handle import wait_or_raise


@click.group(no_args_is_help=False)
def event() -> None:
    """Set, clear and wait for events."""


@event.command("set", epilog="\b\nExample:\n  raftcoord event set ready")
@click.argument("name", type=ObjectName())
@address_option
def set_(name: str) -> None:
    """Set an event, waking all waiters."""
    with connected_client() as client:
        Event(name, client=client).set()


@event.command("clear", epilog="\b\nExample:\n  raftcoord event clear ready")
@click.argument("name", type=ObjectName())
@address_option
def clear(name: str) -> None:
    """Clear an event."""
    with connected_client() as client:
        Event(name, client=client).clear()


@event.command("wait", epilog="\b\nExample:\n  raftcoord event wait ready --timeout 1m && ./start.sh")
@click.argument("name", type=ObjectName())
@click.option("--timeout", type=Duration(), help="Maximum time to wait.  [default: no limit]")
@address_option
def wait(name: str, timeout: float | None) -> None:
    """Wait until an event is set. Exits with 1 on timeout."""
    with connected_client() as client:
        try:
            client.run(wait_or_raise(aio.Event(name, client=client.aio), timeout))
        except NoAnswer as error:
            code = Exit.NO if timeout else Exit.UNREACHABLE
            raise CommandError(f"cannot tell whether event {name!r} is set: {error}", code) from None
        except CallTimeout:
            raise CommandError(f"event {name!r} was not set within {timeout:g} s") from None


@event.command("status", epilog="\b\nExample:\n  raftcoord event status ready")
@click.argument("name", type=ObjectName())
@address_option
def status(name: str) -> int:
    """Print `set` or `clear`. Exits with 1 if the event is clear."""
    with connected_client() as client:
        is_set = Event(name, client=client).is_set()
    echo("set" if is_set else "clear")
    return Exit.OK if is_set else Exit.NO
