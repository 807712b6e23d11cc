"""The examples in docs/client.md and docs/objects run, and their values are those that the comments say."""

from __future__ import annotations

import ast
import asyncio
import contextlib
import io
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.local.local_cluster import LocalCluster

pytest_plugins = ["cluster_fixtures"]

DOCS = Path(__file__).parents[2] / "docs"
MANUAL = "\n".join(
    page.read_text("utf-8") for page in (DOCS / "client.md", *sorted(DOCS.glob("objects/*.md")))
)
ADDRESS = "host1:7400,host2:7400,host3:7400"
STOPPED = "A worker that is stopped"
SHOWN_BY_PRINT = (
    "Names by prefix",
    "Schedules",
    "Leaders",
    "Services",
    "What waits",
    "Several queues, several items",
    "Asyncio",
    "Claims",
    "Priorities and headers",
    "When a lock is lost",
    "RLock",
    "RWLock",
    "Options",
    STOPPED,
)
SECTIONS = re.findall(r"^#+ (.+)\n\n(?:(?!#).*\n)*?```python", MANUAL, flags=re.MULTILINE)


def example(section: str) -> str:
    """Return the first Python block of a section."""
    text = re.split(rf"^#+ {re.escape(section)}\n", MANUAL, flags=re.MULTILINE)[1]
    return text.split("```python\n")[1].split("```")[0]


def run(source: str, names: dict[str, Any]) -> list[tuple[str, Any]]:
    """Run an example statement by statement; return each plain expression's comment with its value."""
    lines = source.splitlines()
    shown: list[tuple[str, Any]] = []
    for statement in ast.parse(source).body:
        if not isinstance(statement, ast.Expr):
            exec(compile(ast.Module([statement], []), "example", "exec"), names)
            continue
        comment = lines[statement.lineno - 1].partition("  # ")[2]
        try:
            value = eval(compile(ast.Expression(statement.value), "example", "eval"), names)
        except (raftcoord.RaftcoordError, TypeError) as error:
            value = error
        shown.append((comment, value))
    return shown


@pytest.mark.parametrize("section", SECTIONS)
def test_an_example_runs(section: str, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signal, "signal", lambda *handler: None)  # a test of its own has a process for that
    with raftcoord.Client(cluster.address):
        names: dict[str, Any] = {
            "raftcoord": raftcoord,
            "aio": aio,
            "asyncio": asyncio,
            "threading": threading,
        }
        with contextlib.redirect_stdout(io.StringIO()):
            shown = run(example(section).replace(ADDRESS, cluster.address), names)
    compared = 0
    for comment, value in shown:
        expected = re.match(r"(True|False|None|\d+(?= )|\{.*?\}|\[.*?\]|'[^']*')", comment)
        if expected is not None:
            compared += 1
            assert value == ast.literal_eval(expected[0]), comment
        elif comment.startswith("CallTimeout"):
            continue  # says when
        elif comment.startswith("TypeError: "):
            compared += 1
            assert f"{type(value).__name__}: {value}" == comment
        else:
            assert not isinstance(value, Exception), (comment, value)
    assert compared or section in SHOWN_BY_PRINT


def test_the_guarded_report_runs(cluster: LocalCluster) -> None:
    names: dict[str, Any] = {"aio": aio, "asyncio": asyncio}
    run(example("When a lock is lost"), names)

    async def report() -> None:
        async with aio.Client(cluster.address, set_as_default=False) as client:
            await names["report"](aio.Lock("report", client))

    asyncio.run(report())


def test_a_worker_that_is_stopped_gives_back_its_lock_at_once(cluster: LocalCluster) -> None:
    source = f"""
{example(STOPPED)}
import threading, raftcoord
with raftcoord.Client({cluster.address!r}, session_ttl="1h"), raftcoord.Lock("stopped"):
    print("in", flush=True)
    threading.Event().wait()
"""
    with subprocess.Popen([sys.executable, "-c", source], stdout=subprocess.PIPE, text=True) as worker:
        assert worker.stdout is not None
        assert worker.stdout.readline() == "in\n"
        worker.terminate()
        with raftcoord.Client(cluster.address), raftcoord.Lock("stopped").hold(timeout="60s"):
            assert worker.wait(60) == 143


def test_every_object_has_its_section() -> None:
    assert {"Variable", "Queue", "Lock", "Event", "Latch", "Pub and Sub"} <= set(SECTIONS)


def test_what_a_comment_says_is_compared() -> None:
    assert run("x = 1\nx + 1  # 2 of them\nx  # nothing", {}) == [("2 of them", 2), ("nothing", 1)]
