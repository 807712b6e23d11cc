"""Runs the examples in docs/primitives, and checks the results that the pages show.

The blocks of a page run in order and share their variables:
  1. A top-level expression whose comment starts with a literal or an exception class must have that result.
  2. A `text` block is the output of the preceding Python block, with `…` as a wildcard.
  3. The commands of a `console` block must succeed.
  4. A block after `<!-- not run: REASON -->` is skipped.
"""

import ast
import asyncio
import builtins
import contextlib
import io
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.client.addresses import ADDRESS_ENVIRONMENT
from raftcoord.local.local_cluster import LocalCluster

pytestmark = pytest.mark.slow


DOCS = Path(__file__).parents[2] / "docs"
PAGES = sorted(page.name for page in DOCS.glob("primitives/*.md") if page.name != "index.md")
BLOCK = re.compile(r"^(<!-- not run: [^\n]+ -->\n)?```(\w+)[^\n]*\n(.*?)^```$", re.MULTILINE | re.DOTALL)
LITERAL = re.compile(r"(?:True|False|None|\d+(?:\.\d+)?)\b|\{.*?\}|\[.*?\]|'[^']*'")


def blocks_of(page: str) -> list[tuple[str, str]]:
    """Return the language and source of each block that is not skipped."""
    text = (DOCS / page).read_text("utf-8")
    return [(language, source) for skipped, language, source in BLOCK.findall(text) if not skipped]


def block_with(page: str, text: str) -> str:
    """Return the only block of a page that contains `text`."""
    [source] = [source for _, source in blocks_of(page) if text in source]
    return source


def run(source: str, names: dict[str, Any]) -> list[tuple[str, Any]]:
    """Run a block statement by statement. Return the comment and result of each top-level expression."""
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


def check_result(comment: str, value: Any) -> bool:
    """Assert that a result matches its comment. Return whether the comment states a result."""
    word = re.split(r"\W", comment)[0]
    error = getattr(raftcoord, word, None) or getattr(builtins, word, None)
    if isinstance(error, type) and issubclass(error, Exception):
        assert isinstance(value, error), (comment, value)
        return True
    assert not isinstance(value, Exception), (comment, value)
    literal = LITERAL.match(comment)
    if literal is not None:
        assert value == ast.literal_eval(literal[0]), (comment, value)
    return literal is not None


def run_commands(source: str, address: str, directory: Path) -> None:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, ADDRESS_ENVIRONMENT: address}
    for command in re.findall(r"^\$ (.+)$", source, re.MULTILINE):
        subprocess.run(["sh", "-c", command], cwd=directory, env=environment, check=True)


@pytest.mark.parametrize("page", PAGES)
def test_primitives_docs_examples_give_documented_results(
    page: str, cluster: LocalCluster, tmp_path: Path
) -> None:
    names: dict[str, Any] = {"raftcoord": raftcoord, "asyncio": asyncio}
    printed, checked = "", 0
    with raftcoord.Client(cluster.address):
        for language, source in blocks_of(f"primitives/{page}"):
            if language == "python":
                with contextlib.redirect_stdout(io.StringIO()) as output:
                    checked += sum(check_result(*result) for result in run(source, names))
                printed = output.getvalue()
            elif language == "text":
                assert re.fullmatch(re.escape(source).replace("…", ".*"), printed), printed
                checked += 1
            elif language == "console":
                run_commands(source, cluster.address, tmp_path)
    assert checked


@pytest.mark.skipif(not shutil.which("jq"), reason="needs jq")
def test_docs_audit_search_names_the_token_of_each_write(tmp_path: Path) -> None:
    page = "primitives/transactions.md"
    settings = tomllib.loads(block_with(page, "audit ="))
    with LocalCluster(1, tmp_path, **settings) as cluster:
        admin = raftcoord.Admin(cluster.address, secret=cluster.secret)
        with raftcoord.Client(cluster.address, token=admin.add_token("shop", write=["*"])):
            run(block_with(page, "def set_price"), {"raftcoord": raftcoord})
        with raftcoord.Client(cluster.address, token=admin.add_token("script", write=["*"])):
            raftcoord.Variable("price").set(0)
            raftcoord.Variable("price of another item").set(0)
            assert not raftcoord.Variable("price").compare_and_set(1, 2)
    [log] = tmp_path.rglob("audit.jsonl")
    found = subprocess.check_output(["sh", "-c", block_with(page, "| jq")], cwd=log.parent, text=True)
    assert re.findall(r"^\d\S+ (\w+)$", found, re.MULTILINE) == ["shop", "shop", "script"]


def test_docs_lock_guard_example_runs(cluster: LocalCluster) -> None:
    names: dict[str, Any] = {"raftcoord": raftcoord, "asyncio": asyncio}
    run(block_with("primitives/locks.md", "lock.guard("), names)

    async def report() -> None:
        async with aio.Client(cluster.address, set_as_default=False) as client:
            await names["report"](aio.Lock("report", client))

    asyncio.run(report())


def test_docs_sigterm_handler_releases_locks_immediately(cluster: LocalCluster) -> None:
    source = f"""
{block_with("concepts/sessions.md", "signal.SIGTERM")}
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


def test_docs_queue_worker_finishes_its_job_on_sigterm(cluster: LocalCluster) -> None:
    blocks = BLOCK.findall((DOCS / "primitives/workers.md").read_text("utf-8"))
    [worker_source] = [source for _, _, source in blocks if "SIGTERM" in source]
    source = f"""
import sys, raftcoord
client, jobs = raftcoord.Client({cluster.address!r}), raftcoord.Queue("deployed")
jobs.put("job")
def handle(claim):
    print("started", flush=True)
    sys.stdin.read()
{worker_source}
print(jobs.unfinished())
"""
    with subprocess.Popen(
        [sys.executable, "-c", source], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as worker:
        assert worker.stdout is not None
        assert worker.stdout.readline() == "started\n"
        worker.terminate()
        assert worker.communicate(timeout=60)[0] == "0\n"
        assert worker.returncode == 0


@pytest.mark.text
def test_every_primitive_has_docs_example() -> None:
    sources = "".join(source for page in PAGES for _, source in blocks_of(f"primitives/{page}"))
    assert set(re.findall(r"raftcoord\.(\w+)\(", sources)) >= {
        *("Variable", "Queue", "QueueGroup", "Lock", "RLock", "RWLock", "MultiLock", "Semaphore", "Pub"),
        *("Sub", "Election", "Service", "RateLimit", "Schedule", "Event", "Latch", "Barrier"),
    }


@pytest.mark.text
def test_docs_example_runner_pairs_comments_with_results() -> None:
    assert run("x = 1\nx + 1  # 2 of them\nx  # nothing", {}) == [("2 of them", 2), ("nothing", 1)]


@pytest.mark.parametrize(
    ("comment", "value"),
    [("2", 3), ("True: it was set", False), ("CallTimeout", None), ("blocks", TypeError())],
)
def test_docs_example_runner_rejects_wrong_result(comment: str, value: Any) -> None:
    with pytest.raises(AssertionError):
        check_result(comment, value)
