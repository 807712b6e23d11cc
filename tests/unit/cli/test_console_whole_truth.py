"""The web UI, `top` and `queue status` find what a short listing omits, or say what they do not know."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from raftcoord import AccessDenied, Admin, CallTimeout, aio
from raftcoord.cli.app import run
from raftcoord.cli.commands.top import _fetch
from raftcoord.console import api as api_module
from raftcoord.console import queue_scan
from raftcoord.console import viewer as viewer_module
from raftcoord.console.api import Api
from raftcoord.console.queue_scan import QueueScanner
from raftcoord.objects.store import state as store
from raftcoord.objects.store.operations import Find
from raftcoord.protocol.errors import Code
from tests.support.autojump_loop import let_pass
from tests.support.blocked_clients import Stage, staged
from tests.support.top_screen import screen

SECRET = "a secret of replicas"


async def printed(stage: Stage, capsys: pytest.CaptureFixture[str], *words: str) -> str:
    assert await asyncio.to_thread(run, ["--address", stage.server.config.listen, *words]) == 0
    return capsys.readouterr().out


async def queue_status(api: Api) -> dict[str, Any]:
    return (await api.read_handlers["queues"]("jobs"))["rows"][0]["status"]


async def block_group(jobs: aio.Queue[Any]) -> None:
    await jobs.put_many(["bad", "next"], group="anna")
    await (await jobs.claim()).nack(delay="1h")


@pytest.mark.parametrize("trouble", ["stalled", "blocked"])
async def test_shallow_stuck_queue_without_a_claim_comes_first_among_many(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], trouble: str
) -> None:
    monkeypatch.setattr(queue_scan, "QUEUE_ROWS_MAX", 3)
    monkeypatch.setattr(queue_scan, "TURNS_MAX", 4)
    async with staged(tmp_path) as stage:
        client = await stage.client("worker", session_ttl="1h")
        for number in range(14):
            await aio.Queue(f"deep{number}", client=client).put_many(range(9))
        jobs = aio.Queue[Any]("jobs", client=client, retry_delay="1h")
        if trouble == "blocked":
            await block_group(jobs)
        else:
            await jobs.put_many(range(5))
            for _ in range(5):
                await (await jobs.claim()).nack()
            await let_pass(61)
        queues = Api(await stage.viewer()).read_handlers["queues"]
        seen = [await queues("") for _ in range(8)]
        assert [each["unchecked"] for each in seen[:3]] == [8, 4, 0]
        assert {(each["rows"][0]["name"], each["stuck_count"]) for each in seen[2:]} == {("jobs", 1)}
        await queues("deep")  # a filter forgets nothing
        assert (await queues(""))["rows"][0]["name"] == "jobs"
        top = json.loads(await printed(stage, capsys, "top", "--json"))
        assert (top["objects"][0]["name"], top["is_whole"]) == ("jobs", True)
        await jobs.clear()
        assert (await queues(""))["stuck_count"] == 0


async def test_top_counts_the_queues_that_it_has_not_checked_or_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(key: bytes) -> None:
        raise CallTimeout("no replica responded")

    monkeypatch.setattr(queue_scan, "QUEUE_ROWS_MAX", 3)
    monkeypatch.setattr(queue_scan, "TURNS_MAX", 4)
    async with staged(tmp_path) as stage:
        viewer = await stage.viewer()
        await asyncio.gather(*(aio.Queue(f"q{n:02}", client=viewer.client).put(1) for n in range(40)))
        lines = [line.strip() for line in screen(await _fetch(viewer, QueueScanner(viewer)), viewer)]
        shown = sum(line.startswith("q") for line in lines)
        assert "Not checked yet: 33 queues." in lines
        assert (lines[-1], len(lines) <= 24) == (f"Not shown: {40 - shown} more objects.", True)
        monkeypatch.setattr(viewer, "queue_summary", time_out)
        assert "Cannot check the queues" in "".join(
            screen(await _fetch(viewer, QueueScanner(viewer)), viewer)
        )


@pytest.mark.slow
async def test_every_holder_can_be_found(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with staged(tmp_path) as stage:
        clients = [await stage.client(f"worker{number}") for number in range(15)]
        await aio.Queue("jobs", client=clients[0]).put_many(range(25))
        claims = []
        for client in [clients[0]] * 10 + clients:  # a listing would name only the first
            await aio.Semaphore(25, "pool", client=client).acquire()
            claims.append(await aio.Queue("jobs", client=client).claim())
        for client in clients:
            await aio.RWLock("readers", client=client).acquire_read()
        read = Api(await stage.viewer()).read_handlers
        rows = [*(await read["overview"]())["held"]["rows"], *(await read["queues"](""))["rows"]]
        rows += [(await read["object"](row["key"]))["rows"][0] for row in rows]
        rows += (await read["find"]("", ""))["rows"]
        assert [(len(row["holders"]), row["has_unlisted_holders"]) for row in rows] == [(15, False)] * 9
        table = await read["clients"]()
        assert ([row["holds_count"] for row in table["rows"]], table["is_whole"]) == ([3] * 15 + [0], True)
        assert (await printed(stage, capsys, "top")).count("15: worker0") == 3
        for claim in claims:
            await claim.ack()


@pytest.mark.parametrize("kind", ["lock", "semaphore"])
@pytest.mark.parametrize("replica", ["current", "at its limit", "0.17.0"])
async def test_deadlock_behind_ten_waiters_is_found_or_said_to_be_possibly_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, replica: str
) -> None:
    def take(name: str, client: aio.Client) -> Any:
        return (
            aio.Lock(name, client=client) if kind == "lock" else aio.Semaphore(1, name, client=client)
        ).acquire()

    async def without_clients(client: Any, deadline: Any, request: str, *arguments: Any) -> Any:
        return await send(client, deadline, request.replace("clients", "unknown"), *arguments)

    send = viewer_module.request_any_replica
    if replica == "0.17.0":
        monkeypatch.setattr(viewer_module, "request_any_replica", without_clients)
    elif replica == "at its limit":
        monkeypatch.setattr(store, "_CLIENTS_SCANNED_MAX", 10)
    async with staged(tmp_path) as stage:
        first, second, crowd = [await stage.client(name, session_ttl="1h") for name in "abc"]
        await take("x", first)
        await take("y", second)
        for _ in range(10):
            await stage.block(take("x", crowd))
        await stage.block(take("x", second))
        await stage.block(take("y", first))
        await let_pass(35)
        read = Api(await stage.viewer()).read_handlers
        seen, clients = await read["overview"](), await read["clients"]()
    is_found = any(row["is_cycle"] for row in seen["stalls"]["rows"])
    assert is_found == seen["stalls"]["is_whole"] == clients["is_whole"] == (replica == "current")
    row = next(row for row in seen["held"]["rows"] if row["name"] == "x")
    assert row["has_unlisted_holders"] == (kind == "semaphore" and not is_found)


async def test_clients_request_needs_permission_to_read_the_object(tmp_path: Path) -> None:
    async with staged(tmp_path, secret=SECRET) as stage:
        admin = Admin(stage.server.config.listen, secret=SECRET)
        viewer = await stage.viewer(token=await asyncio.to_thread(admin.add_token, "ops", read=["shop/"]))
        await asyncio.to_thread(admin.access, "on")
        for name, code in (("shop/pool", Code.OK), ("payroll", Code.DENIED)):
            arguments = viewer._deadline("test"), "clients", Find([viewer.client.key_of(name)])
            assert (await viewer_module.request_any_replica(viewer.client, *arguments))[0] == code


async def test_lists_of_sessions_and_denials_say_that_they_are_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with staged(tmp_path, secret=SECRET) as stage:
        admin = Admin(stage.server.config.listen, secret=SECRET)
        token = await asyncio.to_thread(admin.add_token, "ops", read=["*"], admin=True)
        await asyncio.to_thread(admin.access, "on")
        viewer = await stage.viewer(token=token)
        for name in "ab":
            with pytest.raises(AccessDenied):
                await aio.Variable(name, client=viewer.client).set(1)
        monkeypatch.setattr(api_module, "TABLE_ROWS_MAX", 1)
        monkeypatch.setattr(api_module, "SESSIONS_LISTED", 1)
        read = Api(viewer).read_handlers
        access = await read["access"]()
        assert (len(access["refusals"]), access["refusal_count"]) == (1, 2)
        assert not (await read["clients"]())["is_whole"]


@pytest.mark.parametrize("outcome", ["reject", "snooze"])
async def test_queue_whose_jobs_are_only_rejected_or_snoozed_has_no_successes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], outcome: str
) -> None:
    async with staged(tmp_path) as stage:
        jobs = aio.Queue[int]("jobs", client=await stage.client("w", session_ttl="1h"), dead_letter="dead")
        api = Api(await stage.viewer())
        await jobs.put_many(range(9))
        for _ in range(3):
            assert (await queue_status(api))["no_success_s"] is None
            claim = await jobs.claim()
            await (claim.reject() if outcome == "reject" else claim.snooze(1))
            await let_pass(22)
        assert (await queue_status(api))["no_success_s"] >= 60
        assert (await printed(stage, capsys, "queue", "status", "jobs")).startswith("No successes")
        assert "Queue jobs is finishing no job" in await printed(stage, capsys, "top")
        await (await jobs.claim()).ack()
        assert (await queue_status(api))["no_success_s"] is None


async def test_consumer_that_gets_now_and_then_is_known_at_the_first_look(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with staged(tmp_path) as stage:
        jobs = aio.Queue[int]("jobs", client=await stage.client("w", session_ttl="1h"))

        async def look() -> tuple[bool, str]:
            headline = (await printed(stage, capsys, "queue", "status", "jobs")).partition(":")[0]
            return (await queue_status(Api(await stage.viewer())))["lacks_consumers"], headline

        await jobs.put_many(range(9))
        assert await look() == (True, "No consumers")
        await jobs.get()
        await let_pass(20)
        assert await look() == (False, "Active")
        await let_pass(45)
        assert await look() == (True, "No consumers")


async def test_queue_status_says_that_a_blocked_queue_also_has_no_consumers(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with staged(tmp_path) as stage:
        jobs = aio.Queue[str]("jobs", client=await stage.client("w"))

        async def claim_next() -> None:
            await jobs.claim()

        await block_group(jobs)
        lines = (await printed(stage, capsys, "queue", "status", "jobs")).splitlines()
        assert [line.partition(":")[0] for line in lines[:2]] == ["Blocked", "No consumers"]
        await stage.block(claim_next())
        assert "No consumers" not in await printed(stage, capsys, "queue", "status", "jobs")


async def test_dead_letters_that_the_token_may_not_read_are_not_counted_as_none(tmp_path: Path) -> None:
    async with staged(tmp_path, secret=SECRET) as stage:
        admin = Admin(stage.server.config.listen, secret=SECRET)
        writer = await asyncio.to_thread(admin.add_token, "writer", write=["*"])
        reader = await asyncio.to_thread(admin.add_token, "reader", read=["jobs"])
        await aio.Queue("jobs", client=await stage.client("w", token=writer), dead_letter="dead").put(1)
        for token, length in ((writer, 0), (reader, None)):
            [row] = (await Api(await stage.viewer(token=token)).read_handlers["queues"](""))["rows"]
            assert row["dead_letters"]["length"] == length


async def test_access_view_shows_the_tokens_once_admin_is_granted(tmp_path: Path) -> None:
    async with staged(tmp_path, secret=SECRET) as stage:
        admin = Admin(stage.server.config.listen, secret=SECRET)
        token = await asyncio.to_thread(admin.add_token, "ops", read=["*"])
        access = Api(await stage.viewer(token=token)).read_handlers["access"]
        assert "--admin" in (await access())["refusal"]
        await asyncio.to_thread(admin.grant, "ops", admin=True)
        await let_pass(6)
        assert [row["name"] for row in (await access())["tokens"]] == ["ops"]


async def test_load_names_the_connections_of_the_web_ui(tmp_path: Path) -> None:
    async with staged(tmp_path) as stage:
        viewer = await stage.viewer()
        await Api(viewer).read_handlers["overview"]()
        await let_pass(2)
        names = {row.client.partition(" at ")[0] for row in (await viewer.usage()).clients}
    assert names == {"operator", "raftcoord-admin"}


@pytest.mark.parametrize("trouble", ["paused", "no consumers"])
async def test_shallow_queue_that_is_not_consumed_comes_before_deep_healthy_queues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    monkeypatch.setattr(queue_scan, "QUEUE_ROWS_MAX", 2)
    async with staged(tmp_path) as stage:
        client = await stage.client("worker")
        for name, depth in (("deep", 9), ("deeper", 12)):
            healthy = aio.Queue[int](name, client=client, dead_letter="dead")
            await healthy.put_many(range(depth))
            await healthy.get()
        await aio.Queue("dead", client=client).put_many(range(3))  # dead letters need no consumer
        jobs = aio.Queue[int]("jobs", client=client)
        await (jobs.pause() if trouble == "paused" else jobs.put(1))
        rows = (await Api(await stage.viewer()).read_handlers["queues"](""))["rows"]
        assert [row["name"] for row in rows[:3]] == ["jobs", "deeper", "deep"]


async def test_worker_that_polls_is_not_missed_while_its_jobs_are_delayed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with staged(tmp_path) as stage:
        jobs = aio.Queue[int]("jobs", client=await stage.client("w", session_ttl="1h"))
        await jobs.put(1)
        for _ in range(4):
            await let_pass(22)
            await (await jobs.claim()).snooze(20)
        text = await printed(stage, capsys, "queue", "status", "jobs")
        assert (text.startswith("No successes"), "No consumers" in text) == (True, False)
        await let_pass(65)
        assert "No consumers" in await printed(stage, capsys, "queue", "status", "jobs")


async def test_top_names_a_failing_queue_and_counts_the_other_queues_by_state(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with staged(tmp_path) as stage:
        client = await stage.client("w")
        jobs = aio.Queue[int]("jobs", client=client, retry_delay=0)
        await jobs.put(1)
        for _ in range(5):
            await (await jobs.claim()).nack()
        text = await printed(stage, capsys, "top")
        assert ("Queue jobs is failing. For details" in text, "queue (failing)" in text) == (True, True)
        assert json.loads(await printed(stage, capsys, "top", "--json"))["stopped_queues"] == []
        for name in ("mail", "post"):
            await aio.Queue(name, client=client).put(1)
            await aio.Queue(name, client=client).pause()
        assert "is paused (others: 1 paused, 1 failing)." in await printed(stage, capsys, "top")
