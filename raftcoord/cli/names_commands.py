"""`raftcoord ls` and `raftcoord rm`: what the store has, by the names."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeAlias

import click

from raftcoord import AccessDenied, ObjectInfo, aio
from raftcoord.admin.admin import Admin
from raftcoord.cli.exits import CommandError
from raftcoord.cli.operator import make_admin, operator_client, operator_options
from raftcoord.cli.options import CONNECT_TIMEOUT_S, address_option, cluster_addresses, connected_client
from raftcoord.cli.output import echo
from raftcoord.client.client_info import client_infos
from raftcoord.client.deadline import Deadline
from raftcoord.console.rows import clients_text, object_row
from raftcoord.console.texts import duration_text, json_text, name_text
from raftcoord.console.viewer import Viewer
from raftcoord.objects.store.names_handle import KINDS

_DELETE_BATCH_SIZE: Final = 200
_Delete: TypeAlias = "Callable[[Any, aio.Client], Coroutine[Any, Any, Any]]"
_DELETE: Final[dict[str, _Delete]] = {  # locks and barriers go with the clients that use them
    "variable": lambda name, client: aio.Variable(name, client=client).delete(),
    "queue": lambda name, client: aio.Queue(name, client=client).close(),
    "topic": lambda name, client: aio.Pub(name, client=client).delete(),
    "event": lambda name, client: aio.Event(name, client=client).clear(),
    "schedule": lambda name, client: aio.Schedule(name, client=client).stop(),
}


@click.command(epilog="\b\nExamples:\n  raftcoord ls\n  raftcoord ls workers/ --json | jq -r .name")
@click.argument("prefix", default="")
@click.option("--kind", type=click.Choice(list(KINDS.values())), help="Show only objects of this kind.")
@click.option("--values", is_flag=True, help="Show the values of variables, too.")
@click.option("--json", "as_json", is_flag=True, help="Print one line of JSON for each object.")
@address_option
def ls(prefix: str, kind: str | None, values: bool, as_json: bool) -> None:
    """List the objects in the store, or those whose names begin with PREFIX, such as workers/.

    Each line has the kind, about how many bytes the object takes, its name, who holds it, and how long ago it
    changed.
    """
    with connected_client() as client:
        for info in client.names(prefix, kind=kind, values=values):
            echo(json_text(object_row(info, values=values)) if as_json else _format_object(info, values))


def _format_object(info: ObjectInfo, values: bool) -> str:
    line = f"{info.kind:<9} {info.size_bytes:>9}  {name_text(info.name)}"
    if values and info.kind == "variable":
        line += f" = {json_text(info.value)}"
    ago = "" if info.changed_ago_s is None else duration_text(info.changed_ago_s)
    if info.holders:
        line += f"  held by {clients_text(info.holders)}" + (ago and f" for {ago}")
    elif ago:
        line += f"  changed {ago} ago"
    if info.waiting_for_s is not None:
        line += f"  others wait for {duration_text(info.waiting_for_s)}"
    return line


@click.command(
    epilog="""\b
Examples:
  raftcoord rm jobs
  raftcoord rm --prefix old-project/
  raftcoord rm --prefix cache/ --kind variable --yes"""
)
@click.argument("name", default="")
@click.option("--prefix", default="", help="Delete what has a name that begins so, such as workers/.")
@click.option("--kind", type=click.Choice(list(_DELETE)), help="Delete only objects of this kind.")
@click.option("--yes", is_flag=True, help="Do not ask first.")
@address_option
def rm(name: str, prefix: str, kind: str | None, yes: bool) -> None:
    """Delete what has this NAME, or a name that begins so. It asks first.

    That is variables, queues, topics, events and schedules. Objects of other kinds stay: they end with the
    clients that use them, or with a call of a program.
    """
    if bool(name) == bool(prefix):
        raise click.UsageError("give either a name, or a --prefix that is not empty")
    selection = f"named {name}" if name else f"whose names begin with {prefix}"
    with connected_client() as client:
        viewer = Viewer(client.aio, Admin(cluster_addresses()))
        found = (
            client.run(viewer.get_by_key(client.aio.key_of(name))).objects
            if name
            else client.names(prefix, kind=kind)
        )
        infos = [info for info in found if info.kind in _DELETE and kind in (None, info.kind)]
        if not infos:
            raise CommandError(f"there is nothing to delete {selection}; `raftcoord ls` shows what there is")
        counts = Counter(info.kind for info in infos)
        what = ", ".join(
            f"{count} {object_kind}{'s' if count > 1 else ''}" for object_kind, count in counts.items()
        )
        if not yes:
            _confirm(f"Delete {what} {selection}?")
        client.run(_delete_all(infos, client.aio))
    echo(f"deleted {what}")


def _confirm(question: str) -> None:
    """Ask, and go on only after a yes. Raises CommandError if nobody is there to answer."""
    try:
        click.confirm(question, abort=True, err=True)
    except click.Abort:
        if sys.stdin.isatty():
            raise
        raise CommandError(
            "nothing was deleted, because nobody said yes; --yes deletes without asking"
        ) from None


async def _delete_all(infos: list[ObjectInfo], client: aio.Client) -> None:
    for start in range(0, len(infos), _DELETE_BATCH_SIZE):
        batch = infos[start : start + _DELETE_BATCH_SIZE]
        await asyncio.gather(*(_DELETE[info.kind](info.name, client) for info in batch))


@click.command(
    "end-session", epilog="\b\nExample:\n  raftcoord lock --status report\n  raftcoord end-session 42"
)
@click.argument("session", type=click.IntRange(min=1))
@operator_options
def end_session(session: int) -> None:
    """End the session of a client, which releases its locks and returns its items to their queues.

    `raftcoord lock --status NAME` and `raftcoord ls --json` show the sessions. The client is told that it
    lost its locks, and goes on with a new session.
    """
    with operator_client() as client:
        client.connect(timeout=CONNECT_TIMEOUT_S)
        name = client.run(_client_name(session, client.aio))
    make_admin().end_session(session)
    if name == "":
        raise CommandError(
            f"no client has the session {session}; `raftcoord lock --status NAME` shows who holds a lock"
        )
    echo(f"ended the session {session if name is None else f'of {name}'}")


async def _client_name(session: int, client: aio.Client) -> str | None:
    """Return the name of the client of a session, "" if there is none, None if the token does not show it."""
    deadline = Deadline(None, asyncio.get_running_loop().time, "the session")
    try:
        (info,) = await client_infos(client, [session], deadline)
    except AccessDenied:
        return None
    return info.name
