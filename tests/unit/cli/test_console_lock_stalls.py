"""`top` and the web UI say who waits for whom."""

import asyncio
import io
import json
import shlex
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from raftcoord import Admin, CallTimeout, ClientInfo, ObjectInfo, aio
from raftcoord.cli.app import run
from raftcoord.cli.commands.top import _render_to_fit
from raftcoord.console.api import STALLS_MAX, Api
from raftcoord.console.commands import DEFAULT_FORMATTER
from raftcoord.console.overview import fetch_overview
from raftcoord.console.stalls import CYCLES_MAX, find_stalls
from tests.support.autojump_loop import let_pass
from tests.support.blocked_clients import Stage, staged
from tests.support.origins import located

SECRET = "a secret of replicas"


def held(name: str, holders: str, waiters: str, kind: str = "lock", age_s: float = 60) -> ObjectInfo:
    """Describe an object. Each letter is a client."""
    holding, waiting = (tuple(ClientInfo(ord(each), each) for each in text) for text in (holders, waiters))
    return ObjectInfo(name, kind, 0, holding, len(waiting), 1, waiters=waiting, changed_ago_s=age_s)


def outline(*objects: ObjectInfo) -> list[str]:
    """Return each stall as the names of its objects."""
    return ["".join(str(wait.info.name) for wait in stall.waits) for stall in find_stalls(objects)]


@pytest.mark.parametrize(
    ("objects", "stalls"),
    [
        pytest.param([held("1", "a", "b"), held("2", "b", "a")], ["21"], id="two sessions"),
        pytest.param([held("1", "a", "c"), held("2", "b", "a"), held("3", "c", "b")], ["231"], id="three"),
        pytest.param([held("0", "z", "a"), held("1", "a", "b"), held("2", "b", "a")], ["21", "0"], id="fork"),
        pytest.param([held("1", "a", "ab"), held("2", "b", "ba")], ["21"], id="threads wait too"),
        pytest.param([held("1", "ab", "ab")], ["11"], id="two readers upgrade"),
        pytest.param([held("1", "az", "b", "semaphore"), held("2", "b", "a")], ["21"], id="semaphore"),
        pytest.param([held("1", "a", "a")], ["1"], id="one session"),
        pytest.param([held("1", "ab", "ab", "semaphore")], ["1"], id="threaded workers share leases"),
        pytest.param([held("1", "a", "b"), held("2", "b", "a", age_s=29)], ["1"], id="one lock is busy"),
        pytest.param([held("1", "b", "c", age_s=99), held("2", "a", "b")], ["2", "1"], id="root first"),
        pytest.param([held("1", "b", "c"), held("2", "a", "a", age_s=99)], ["2", "1"], id="oldest first"),
        pytest.param([held("1", "a", "b"), held("1", "a", "", "variable")], [], id="election"),
        pytest.param(
            [held("1", "a", "b", "semaphore"), held("1", "a", "", "variable")], ["1"], id="namesake"
        ),
        pytest.param([held("1", "a", "b", "queue"), held("2", "a", "")], [], id="no contended lock"),
    ],
)
def test_only_a_cycle_of_sessions_is_a_possible_deadlock(
    objects: list[ObjectInfo], stalls: list[str]
) -> None:
    assert outline(*objects) == stalls


def test_locks_beyond_the_last_reported_cycle_are_still_stalled() -> None:
    pairs = [chr(200 + number) + chr(300 + number) for number in range(CYCLES_MAX + 1)]
    objects = [held("x", *order) for pair in pairs for order in (pair, pair[::-1])]
    assert outline(*objects) == ["xx"] * CYCLES_MAX + ["x", "x"]


def test_stall_sentence_names_waiters_and_holders() -> None:
    texts = [
        str(*find_stalls([held("x", *clients)])) for clients in (("aa", "b"), ("a", "bcd"), ("a", "bcde"))
    ]
    assert texts == [
        f"Stalled: {waiters} for lock x, held by a (session 97) for 1 min."
        for waiters in ("b waits", "b, c, d wait", "b, c, d and others wait")
    ]


async def deadlock(stage: Stage, locks: dict[str, str], **options: Any) -> list[aio.Client]:
    """Let each of two clients, by name, hold its lock and wait for the other's."""
    clients = [await stage.client(name, **options) for name in locks]
    for client, name in zip(clients, locks.values(), strict=True):
        await aio.Lock(name, client=client).acquire()
    for client, name in zip(reversed(clients), locks.values(), strict=True):
        await stage.block(aio.Lock(name, client=client).acquire())
    return clients


async def test_top_leads_from_a_deadlock_to_what_its_holder_would_lose(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def output_of(*words: str) -> str:
        assert await asyncio.to_thread(run, list(words)) == 0
        return capsys.readouterr().out

    async with staged(tmp_path) as stage:
        locks = {"[bold]payer\x1b[2J": "accounts", "refunder": "orders\x1b[2J"}
        payer, refunder = await deadlock(stage, locks, session_ttl="1h")
        await aio.Election("leader", client=payer).acquire()
        await stage.block(aio.Election("leader", client=refunder).acquire())
        assert not (await fetch_overview(await stage.viewer())).stalls
        await let_pass(60)
        top = "--address", stage.server.config.listen, "top"
        text = await output_of(*top)
        [line] = [line for line in text.splitlines() if line.startswith(("Possible deadlock: ", "Stalled"))]
        holder = f"{located('refunder')} (session {refunder.session_id})"
        assert f'[2J waits for lock "orders\\u001b[2J", held by {holder}' in line
        assert "; refunder waits for lock accounts, held by [bold]payer" in line
        assert text.count("lock (stalled)") == 2
        preview = await output_of(*shlex.split(text.partition("it holds: raftcoord ")[2].splitlines()[0]))
        assert 'lock "orders\\u001b[2J" (1 call waiting)' in preview
        assert "\x1b" not in text + preview
        [stall] = json.loads(await output_of(*top, "--json"))["stalls"]
        assert stall["is_possible_deadlock"]
        assert [(wait["name"], wait["holders"][0]["session"]) for wait in stall["waits"]] == [
            ("orders\x1b[2J", refunder.session_id),
            ("accounts", payer.session_id),
        ]


async def test_token_sees_only_the_stalls_of_locks_that_it_may_read(tmp_path: Path) -> None:
    async with staged(tmp_path, secret=SECRET) as stage:
        admin = Admin(stage.server.config.listen, secret=SECRET)
        writer = await asyncio.to_thread(admin.add_token, "writer", write=["*"])
        reader = await asyncio.to_thread(admin.add_token, "reader", read=["shop/"])
        await deadlock(stage, {"payer": "shop/orders", "refunder": "payroll"}, token=writer, session_ttl="1h")
        await let_pass(31)
        for token, title in ((writer, "Possible deadlock"), (reader, "Stalled")):
            seen = await Api(await stage.viewer(token=token)).read_handlers["overview"]()
            assert [row["title"] for row in seen["stalls"]["rows"]] == [title]
            assert {row["stall"] for row in seen["held"]["rows"]} == {title}
            assert ("payroll" in json.dumps(seen)) == (token == writer)


async def test_standby_is_not_called_stalled_if_the_election_lookup_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(names: object) -> None:
        raise CallTimeout("no replica responded")

    async with staged(tmp_path) as stage:
        client, viewer = await stage.client("client", session_ttl="1h"), await stage.viewer()
        await aio.Election("leader", client=client).acquire()
        await stage.block(aio.Election("leader", client=client).acquire())
        await let_pass(31)
        assert (await fetch_overview(viewer)).is_complete
        monkeypatch.setattr(viewer, "get_by_names", time_out)
        overview = await fetch_overview(viewer)
        assert (overview.stalls, overview.is_complete) == ([], False)


async def test_many_stalls_fit_the_terminal_and_the_page(tmp_path: Path) -> None:
    async with staged(tmp_path) as stage:
        client, viewer = await stage.client("client", session_ttl="1h"), await stage.viewer()
        for number in range(20):
            semaphore = aio.Semaphore(name=f"s{number}", max_leases=1, client=client)
            await semaphore.acquire()
            await stage.block(semaphore.acquire())
        await let_pass(31)
        console = Console(file=io.StringIO(), width=80, height=24)
        view = _render_to_fit(await fetch_overview(viewer), None, {}, DEFAULT_FORMATTER, console)
        stalls = (await Api(viewer).read_handlers["overview"]())["stalls"]
    lines = ["".join(segment.text for segment in line) for line in console.render_lines(view)]
    assert sum(line.startswith("17 more stalled") for line in lines) == 1
    [header] = [number for number, line in enumerate(lines) if line.startswith("object")]
    assert header + sum(line.startswith("s") for line in lines[header:]) < console.height
    assert (len(stalls["rows"]), stalls["count"]) == (STALLS_MAX, 20)
