"""Starts `raftcoord ui`, and operates its page in a `Browser`."""

import contextlib
import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator

from raftcoord.local.local_cluster import LocalCluster
from tests.integration.browser import Browser
from tests.support.gated_cluster import GatedCluster


@contextlib.contextmanager
def ui_process(
    cluster: LocalCluster | GatedCluster, *options: str
) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run `raftcoord ui`, and yield its process and the URL that it prints."""
    command = [
        sys.executable,
        "-m",
        "raftcoord.cli",
        "--address",
        cluster.address,
        *options,
        "ui",
        "--no-browser",
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield process, re.findall(r"http://\S+", process.stdout.readline())[0]
        finally:
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == 0


@contextlib.contextmanager
def page_of(cluster: LocalCluster) -> Iterator[str]:
    with ui_process(cluster) as (_, url):
        yield url


def text_of(selector: str) -> str:
    """Return a JavaScript expression for an element's visible text."""
    return f"document.querySelector({json.dumps(selector)}).innerText"


def element_with_text(selector: str, text: str) -> str:
    """Return a JavaScript expression for the first visible element with this text."""
    found = f"[...document.querySelectorAll({json.dumps(selector)})]"
    return f"{found}.find((one) => one.checkVisibility() && one.innerText === {json.dumps(text)})"


def click(browser: Browser, selector: str, text: str) -> None:
    """Wait for a visible element with this text, and click it."""
    match = element_with_text(selector, text)
    browser.until(match)
    browser.run(f"{match}.click()")


def show_view(browser: Browser, title: str) -> None:
    click(browser, "header nav a", title)
    browser.until(f"!document.querySelector('#{title.lower()}').hidden")
