"""`raftcoord token …` and `raftcoord auth …`: who may do what, and whether everybody needs a token."""

from __future__ import annotations

from typing import Any, Final

import click

from raftcoord.admin.admin import Admin, Refusal
from raftcoord.admin.summary import summarize
from raftcoord.cli.exits import CommandError
from raftcoord.cli.operator import make_admin, operator_options
from raftcoord.cli.options import Duration, combine_options
from raftcoord.cli.output import echo
from raftcoord.cli.tables import make_table, table_console
from raftcoord.console.texts import duration_text, json_text
from raftcoord.protocol.errors import RaftcoordError

_COLUMNS: Final = ("token", "read", "write", "admin", "sessions")
_AUTH_MODE_TEXTS: Final = {
    "open": "The cluster is open: nobody needs a token.",
    "observed": "The cluster is observed: nobody needs a token, and it is noted who would be refused.",
    "closed": "The cluster is closed: everybody needs a token.",
    "closed_beyond_loopback": "The cluster is closed: everybody needs a token. While there is none, replicas "
    "that listen on loopback only let everybody in.",
}


permission_options: Final = combine_options(
    click.option(
        "--read", multiple=True, metavar="GRANT", help="A prefix such as jobs/, a whole name, or '*'."
    ),
    click.option("--write", multiple=True, metavar="GRANT", help="As --read; includes reading."),
    click.option("--admin", is_flag=True, help="Members, backups, upgrades and tokens."),
)


def _admin() -> Admin:
    return make_admin(needs_secret=True)


@click.group(no_args_is_help=False)
def token() -> None:
    """Say which program may read, write or administer what.

    A program gets its token in RAFTCOORD_TOKEN, or in a file that RAFTCOORD_TOKEN_FILE names.
    """


@token.command(
    "add",
    epilog="\b\nExamples:\n  raftcoord token add worker --write jobs/ --read config/\n"
    "  raftcoord token add ops --admin --config /etc/raftcoord.toml",
)
@click.argument("name")
@permission_options
@operator_options
def add(name: str, read: list[str], write: list[str], admin: bool) -> None:
    """Add a token, and print it. Nobody can read it again later."""
    echo(_admin().add_token(name, read=read, write=write, admin=admin))


@token.command("list", epilog="\b\nExample:\n  raftcoord token list")
@click.option("--json", "as_json", is_flag=True, help="Print a JSON list.")
@operator_options
def list_(as_json: bool) -> None:
    """Show what each token permits. No secret is shown."""
    tokens = _admin().tokens()
    if as_json:
        echo(json_text(tokens))
    else:
        table_console().print(make_table(_COLUMNS, map(_cells, tokens)))


def _cells(token: dict[str, Any]) -> tuple[str, ...]:
    grants = " ".join(token["read"]), " ".join(token["write"])
    return token["name"], *grants, "yes" if token["admin"] else "", str(token["sessions"])


@token.command("grant", epilog="\b\nExample:\n  raftcoord token grant worker --read reports/")
@click.argument("name")
@permission_options
@operator_options
def grant(name: str, read: list[str], write: list[str], admin: bool) -> None:
    """Let a token permit more."""
    _admin().grant(name, read=read, write=write, admin=admin)
    echo(f"{name} has these grants now")


@token.command("revoke", epilog="\b\nExample:\n  raftcoord token revoke worker --write jobs/")
@click.argument("name")
@permission_options
@operator_options
def revoke(name: str, read: list[str], write: list[str], admin: bool) -> None:
    """Take grants away from a token. Its sessions end, and their locks are released.

    Exit code 1 if it has none of these grants.
    """
    if not _admin().revoke(name, read=read, write=write, admin=admin):
        raise CommandError(f"{name} has none of these grants: `raftcoord token list` shows what it has")
    echo(f"{name} has lost these grants, and its sessions have ended")
    try:
        dead_letter_routes = _admin().ask_leader("token_buries", name)
    except RaftcoordError:  # the leader has an older release
        dead_letter_routes = []
    for queue, dead_letter_queue in dead_letter_routes:
        echo(
            f"It still puts items into {dead_letter_queue}: they are the dead letters of {queue}, which it may write"
        )


@token.command("rotate", epilog="\b\nExample:\n  raftcoord token rotate worker --keep-old 24h")
@click.argument("name")
@click.option("--keep-old", type=Duration(), default=0.0, help="How long the old one counts as well.")
@operator_options
def rotate(name: str, keep_old: float) -> None:
    """Print a new token in place of an old one. Sessions and locks stay.

    Without --keep-old, programs with the old one are refused from now on.
    """
    echo(_admin().rotate_token(name, keep_old=keep_old))


@token.command("remove", epilog="\b\nExample:\n  raftcoord token remove worker")
@click.argument("name")
@operator_options
def remove(name: str) -> None:
    """Remove a token. Its sessions end, and their locks are released."""
    if not _admin().remove_token(name):
        raise CommandError(f"there is no token {name!r}")
    echo(f"{name} is removed, and its sessions have ended")


@click.group(no_args_is_help=False)
def auth() -> None:
    """Say whether everybody needs a token.

    New clusters need no command: everybody needs a token there, unless the replicas listen on loopback only
    and there are no tokens. A cluster that began with release 0.1.0 stays open until `raftcoord auth on`.
    """


@auth.command("show", epilog="\b\nExample:\n  raftcoord auth show")
@operator_options
def show() -> None:
    """Show who needs a token, and who would be refused if everybody did."""
    _print_auth_mode(_admin().access())
    for denial in _admin().refusals():
        echo(_format_denial(denial))


@auth.command("observe", epilog="\b\nExample:\n  raftcoord auth observe")
@operator_options
def observe() -> None:
    """Let everybody in, and note who would be refused. `raftcoord auth show` lists them.

    A cluster that was closed closes again by itself after 24 hours. The same command gives it 24 more.
    """
    _print_auth_mode(_admin().access("observe"))


@auth.command("on", epilog="\b\nExample:\n  raftcoord auth on")
@click.option("--anyway", is_flag=True, help="Also if programs will be refused.")
@operator_options
def on(anyway: bool) -> None:
    """Refuse everybody without a token from now on. Exit code 1 if programs would be refused."""
    denials = [] if anyway else _admin().refusals()
    if denials:
        listed = "; ".join(map(_format_denial, denials))
        raise CommandError(
            f"nothing was changed, because programs would be refused: {listed}. Give them tokens, and run "
            "`raftcoord auth observe` to see whether there are others"
        )
    echo(_AUTH_MODE_TEXTS[_admin().access("on")])


def _print_auth_mode(access: str) -> None:
    """Say who needs a token, and for how long that holds."""
    echo(_AUTH_MODE_TEXTS[access])
    seconds = summarize(_admin().statuses())["observed_for_s"] if access == "observed" else None
    if seconds is not None:
        echo(f"It closes again in {duration_text(seconds)}, or with `raftcoord auth on`.")


def _format_denial(denial: Refusal) -> str:
    return f"{denial.who} lacks {denial.missing} ({denial.times} times)"
