"""Rows for the command line and the HTTP API. A command's time includes its start."""

import contextlib
import http.client
import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import raftcoord
from benchmarks.harness.host import scheduled_s
from benchmarks.scenarios.http_api import start_gateway
from benchmarks.width.jobs import BATCH, Jobs, prepare
from benchmarks.width.turn import Family, Turn, blocking, on_loop

_DOCUMENT: Final = {"id": 7, "customer": "ada", "tags": ["a", "b"]}
_DOCUMENTS: Final = Jobs(value=_DOCUMENT)
_GROUP_ITEMS: Final = 100

Post = Callable[..., Any]


def _command(turn: Turn, words: Sequence[str]) -> list[str]:
    return [sys.executable, "-m", "raftcoord", "--address", turn.cluster.address, "queue", *words, turn.name]


@on_loop
async def _get_batches(turn: Turn) -> None:
    queue, left = await _DOCUMENTS.fill(turn.name, turn.count), turn.count
    with turn.timed():
        while left:
            left -= len(await queue.get(batch=BATCH))


def _get_all(turn: Turn, *, is_piped: bool) -> None:
    prepare(turn, _DOCUMENTS, turn.count)
    command, path = _command(turn, ["get", "--all"]), turn.folder / "items"
    with path.open("wb") as file, turn.timed():
        done = subprocess.run(command, stdout=subprocess.PIPE if is_piped else file, check=True)
    assert (done.stdout or path.read_bytes()).count(b"\n") == turn.count


@blocking
def _group_command(turn: Turn, words: Sequence[str]) -> None:
    """Run a command on a group that has waiting items, a failed item and a dead letter."""
    queue: raftcoord.Queue[object] = raftcoord.Queue(turn.name, dead_letter=f"{turn.name}-dead")
    queue.put_many([_DOCUMENT] * _GROUP_ITEMS, group="a")
    queue.claim().reject()
    queue.claim().nack(delay=600)
    with turn.timed():
        subprocess.run(_command(turn, words), capture_output=True, check=True)


def _post(connection: http.client.HTTPConnection, name: str, route: str, **body: object) -> Any:
    named = body if "lease" in body else {"name": name, **body}
    connection.request("POST", f"/v1/{route}", json.dumps(named))
    response = connection.getresponse()
    text = response.read()
    assert response.status == 200, text
    return json.loads(text)


def _over_http(turn: Turn, step: Callable[[Post, int], object]) -> None:
    """Run a step for each of some groups with one job. The client's time is the gateway's alone."""
    prepare(turn, Jobs(value=_DOCUMENT, queue={"group_limit": 1}, groups=turn.count), turn.count)
    with (
        start_gateway(turn.cluster.address, turn.folder) as gateway,
        contextlib.closing(http.client.HTTPConnection(gateway.address)) as connection,
    ):
        post = partial(_post, connection, turn.name)
        post("variable/set", value=0)  # opens the gateway's session
        with turn.timed(lambda: sum(map(scheduled_s, gateway.pids))):
            for group in range(turn.count):
                step(post, group)


def _end_claim(route: str, **body: object) -> Callable[[Turn], None]:
    return partial(_over_http, step=lambda post, _: post(route, lease=post("queue/claim")["lease"], **body))


def _on_group(route: str) -> Callable[[Turn], None]:
    return partial(_over_http, step=lambda post, group: post(route, group=str(group)))


FAMILIES: Final = (
    Family(
        "dequeued item",
        20_000,
        {
            "get(batch=100)": _get_batches,
            "queue get --all, to a file": partial(_get_all, is_piped=False),
            "queue get --all, to a pipe": partial(_get_all, is_piped=True),
        },
    ),
    Family(
        "command",
        1,
        {"queue size": partial(_group_command, words=["size"])}
        | {
            f"queue {word} --group": partial(_group_command, words=[word, "--group", "a"])
            for word in ("skip", "clear", "items", "requeue")
        },
    ),
    Family(
        "HTTP job",
        60,
        {
            "ack": _end_claim("claim/ack"),
            "snooze": _end_claim("claim/snooze", delay_ms=600_000),
            "reject": _end_claim("claim/reject"),
        },
    ),
    Family(
        "HTTP call",
        60,
        {
            "variable/add": partial(_over_http, step=lambda post, _: post("variable/add")),
            "rate-limit/acquire": partial(
                _over_http, step=lambda post, _: post("rate-limit/acquire", limit=1_000_000, per_ms=1000)
            ),
        }
        | {
            route: _on_group(route)
            for route in ("queue/skip", "queue/clear-group", "queue/items", "queue/requeue-group")
        },
    ),
)
