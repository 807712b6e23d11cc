"""`raftcoord ls`, `rm` and `end-session`: list and delete objects, and end a client's session."""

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
from raftcoord.console.texts import count_text, duration_text, json_text, name_text, size_text
from raftcoord.console.viewer import Viewer
from raftcoord.objects.client.names_handle import KINDS

_DELETE_BATCH_SIZE: Final = 200
_CONTENTS: Final = {"queue": "item", "topic": "message"}
_Delete: TypeAlias = "Callable[[Any, aio.Client], Coroutine[Any, Any, Any]]"
_DELETE: Final[dict[str, _Delete]] = {  # locks and barriers end with their clients' sessions
    "variable": lambda name, client: aio.Variable(name, client=client).delete(),
    "queue": lambda name, client: aio.Queue(name, client=client).close(),
    "topic": lambda name, client: aio.Pub(name, client=client).delete(),
    "event": lambda name, client: aio.Event(name, client=client).clear(),
    "schedule": lambda name, client: aio.Schedule(name, client=client).stop(),
}


@click.command(epilog="\b\nExamples:\n  raftcoord ls\n  raftcoord ls workers/ --json | jq -r .name")
@click.argument("prefix", default="")
@click.option("--kind", type=click.Choice(list(KINDS.values())), help="List only objects of this kind.")
@click.option("--values", is_flag=True, help="Include the values of variables.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@address_option
def ls(prefix: str, kind: str | None, values: bool, as_json: bool) -> None:
    """List objects, optionally filtered by name prefix.

    Each line shows the object's kind, approximate size in bytes, name, holders, and the time since its last
    change. On a terminal, the list also has a header, units, and the number of items or messages.
    """
    is_terminal = sys.stdout.isatty()  # scripts read the plain columns
    with connected_client() as client:
        for number, info in enumerate(client.names(prefix, kind=kind, values=values)):
            if as_json:
                echo(json_text(object_row(info, values=values)))
                continue
            if is_terminal and not number:
                echo(f"{'kind':<9} {'size':>9}  name")
            echo(_format_object(info, values=values, is_terminal=is_terminal))


def _format_object(info: ObjectInfo, *, values: bool, is_terminal: bool) -> str:
    size = size_text(info.size_bytes) if is_terminal else info.size_bytes
    line = f"{info.kind:<9} {size:>9}  {name_text(info.name)}"
    if is_terminal and info.kind in _CONTENTS and info.length is not None:
        line += f"  {count_text(info.length, _CONTENTS[info.kind])}"
    if values and info.kind == "variable":
        line += f" = {json_text(info.value)}"
    ago = "" if info.changed_ago_s is None else duration_text(info.changed_ago_s)
    if info.holders:
        line += f"  held by {clients_text(info.holders)}" + (ago and f" for {ago}")
    elif ago:
        line += f"  changed {ago} ago"
    if info.waiting_for_s is not None:
        line += f"  longest wait {duration_text(info.waiting_for_s)}"
    return line


@click.command(
    epilog="""\b
Examples:
  raftcoord rm jobs
  raftcoord rm --prefix old-project/
  raftcoord rm --prefix cache/ --kind variable --yes"""
)
@click.argument("name", default="")
@click.option("--prefix", default="", help="Delete all objects with this name prefix, such as workers/.")
@click.option("--kind", type=click.Choice(list(_DELETE)), help="Delete only objects of this kind.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@address_option
def rm(name: str, prefix: str, kind: str | None, yes: bool) -> None:
    """Delete objects by name or prefix.

    Deletes variables, queues, topics, events and schedules, after asking for confirmation. Other kinds of
    objects are not affected: they are removed when their clients' sessions end, or through the Python API.
    """
    if bool(name) == bool(prefix):
        raise click.UsageError("pass either a NAME or a non-empty --prefix")
    selection = f"named {name}" if name else f"with the prefix {prefix}"
    with connected_client() as client:
        viewer = Viewer(client.aio, Admin(cluster_addresses()))
        found = (
            client.run(viewer.get_by_key(client.aio.key_of(name))).objects
            if name
            else client.names(prefix, kind=kind)
        )
        infos = [info for info in found if info.kind in _DELETE and kind in (None, info.kind)]
        if not infos:
            raise CommandError(f"found no deletable objects {selection}; list objects with `raftcoord ls`")
        counts = Counter(info.kind for info in infos)
        what = ", ".join(count_text(count, object_kind) for object_kind, count in counts.items())
        if not yes:
            _confirm(f"Delete {what} {selection}?")
        client.run(_delete_all(infos, client.aio))
    echo(f"deleted {what}")


def _confirm(question: str) -> None:
    """Ask for confirmation. Raise CommandError if it is not given and stdin is not a terminal."""
    try:
        click.confirm(question, abort=True, err=True)
    except click.Abort:
        if sys.stdin.isatty():
            raise
        raise CommandError(
            "nothing was deleted because it was not confirmed; pass --yes to skip the confirmation"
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
    """End a client's session and release everything it holds.

    Its locks are released and its claimed items are requeued. The client is notified that it lost its locks,
    and continues with a new session. Find session ids with `raftcoord lock --status NAME` or `raftcoord ls
    --json`.
    """
    with operator_client() as client:
        client.connect(timeout=CONNECT_TIMEOUT_S)
        name = client.run(_client_name(session, client.aio))
    make_admin().end_session(session)
    if name == "":
        raise CommandError(
            f"session {session} does not exist; `raftcoord lock --status NAME` shows the session "
            "that holds a lock"
        )
    echo(f"ended the session {session if name is None else f'of {name}'}")


async def _client_name(session: int, client: aio.Client) -> str | None:
    """Return the session's client name: "" if the session does not exist, None if access is denied."""
    deadline = Deadline(None, asyncio.get_running_loop().time, "the session")
    try:
        (info,) = await client_infos(client, [session], deadline)
    except AccessDenied:
        return None
    return info.name
