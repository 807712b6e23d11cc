"""`raftcoord ui`: a page in the browser that shows the cluster."""

from __future__ import annotations

import contextlib
import os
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


@click.command(epilog="\b\nExamples:\n  raftcoord ui\n  raftcoord ui --no-browser --port 7500")
@click.option("--port", type=click.IntRange(0, 65_535), default=0, help="Port on loopback.  [default: any]")
@click.option("--no-browser", is_flag=True, help="Only print the address.")
@operator_options
def ui(port: int, no_browser: bool) -> None:
    """Show the cluster in the browser, until Ctrl-C.

    The page sees and does what your token permits. Only this machine reaches it, and only with the address
    that this command prints: it has a secret. With --port 7500, `ssh -L 7500:127.0.0.1:7500 HOST` reaches it
    from another machine.
    """
    signal.signal(signal.SIGTERM, interrupt)
    with open_viewer() as (client, viewer):
        try:
            server = WebServer(Api(viewer), client.run, port)
        except OSError as error:
            raise CommandError(f"port {port}: {error.strerror}") from None
        with (
            server,
            _open_in_browser(server.url, no_browser=no_browser),
            contextlib.suppress(KeyboardInterrupt),
        ):
            echo_best_effort(f"The cluster is at {server.url}\nCtrl-C ends this.")
            server.serve_forever()


@contextlib.contextmanager
def _open_in_browser(url: str, *, no_browser: bool) -> Iterator[None]:
    """Open a page in the browser. Other users see the arguments of its process, so these have no secret."""
    if no_browser:
        yield
        return
    if "WSL_DISTRO_NAME" in os.environ:  # where the browser is one of Windows, and finds no files of Linux
        webbrowser.open(url)
        yield
        return
    # Browsers of Ubuntu are snaps, with a /tmp of their own. In the home folder, they see what is not hidden.
    home = os.path.expanduser("~")
    parent_dir = home if os.access(home, os.W_OK) else None
    with tempfile.TemporaryDirectory(
        prefix="raftcoord-ui-", dir=parent_dir
    ) as directory:  # only this user may enter
        page = Path(directory, "open.html")
        page.write_text(f'<!doctype html><meta http-equiv="refresh" content="0; url={url}">', "utf-8")
        os.chmod(page, 0o600)
        webbrowser.open(page.as_uri())
        yield
