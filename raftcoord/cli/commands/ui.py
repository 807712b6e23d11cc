"""`raftcoord ui`: serves the web UI on loopback."""

import contextlib
import os
import secrets
import shutil
import signal
import tempfile
import webbrowser
from collections.abc import Iterator
from pathlib import Path

import click

from raftcoord.cli.exits import CommandError, interrupt
from raftcoord.cli.operator import open_viewer, operator_options
from raftcoord.cli.output import echo_best_effort
from raftcoord.console.api import Api
from raftcoord.console.web import WebServer
from raftcoord.local.cluster_directory import write_private
from raftcoord.runtime.system import files, process


@click.command(epilog="\b\nExamples:\n  raftcoord ui\n  raftcoord ui --no-browser --port 7500")
@click.option(
    "--port", type=click.IntRange(0, 65_535), default=0, help="Loopback port to listen on.  [default: any]"
)
@click.option("--no-browser", is_flag=True, help="Print the URL without opening a browser.")
@operator_options
def ui(port: int, no_browser: bool) -> None:
    """Open the web UI, and serve it until interrupted.

    The UI has the permissions of your token. It listens only on loopback, and the printed URL contains a
    secret that every request needs. For remote access, pass --port 7500 and run `ssh -L 7500:127.0.0.1:7500
    HOST`.
    """
    signal.signal(process.STOP_SIGNAL, interrupt)
    with open_viewer("raftcoord-ui") as (client, viewer):
        try:
            server = WebServer(Api(viewer), client.run, port)
        except OSError as error:
            raise CommandError(f"cannot listen on port {port}: {error.strerror}") from None
        with (
            server,
            _open_in_browser(server.url, no_browser=no_browser),
            contextlib.suppress(KeyboardInterrupt),
        ):
            echo_best_effort(f"The web UI is at {server.url}\nPress Ctrl-C to stop it.")
            server.serve_forever()


@contextlib.contextmanager
def _open_in_browser(url: str, *, no_browser: bool) -> Iterator[None]:
    """Open `url` through a private redirect file, because other users can see the browser's arguments."""
    if no_browser:
        yield
        return
    if "WSL_DISTRO_NAME" in os.environ:  # a Windows browser cannot open Linux files
        webbrowser.open(url)
        yield
        return
    # Ubuntu's browsers are snaps: they have a private /tmp, but can read non-hidden files in the home
    # directory.
    home = os.path.expanduser("~")
    parent_dir = home if os.access(home, os.W_OK) else tempfile.gettempdir()
    # In an elevated process on Windows, `tempfile` makes a directory that the user's browser cannot read.
    directory = Path(parent_dir, f"raftcoord-ui-{secrets.token_hex(8)}").absolute()
    files.make_new_directory(str(directory))
    try:
        page = directory / "open.html"
        write_private(page, f'<!doctype html><meta http-equiv="refresh" content="0; url={url}">'.encode())
        webbrowser.open(page.as_uri())
        yield
    finally:
        shutil.rmtree(directory, ignore_errors=True)
