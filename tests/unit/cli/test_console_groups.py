"""`queue status`, `top` and the web UI show parked items and blocked groups, and their commands work."""

import asyncio
import json
import re
import shlex
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from raftcoord import CallTimeout, Conflict, aio
from raftcoord.cli.app import run
from raftcoord.cli.commands.top import _fetch
from raftcoord.console import groups
from raftcoord.console.api import Api
from raftcoord.console.commands import CommandFormatter
from raftcoord.console.queue_diagnosis import diagnose
from raftcoord.console.queue_scan import QueueScanner
from raftcoord.console.viewer import Viewer
from raftcoord.objects.queue.replica import blocking
from raftcoord.protocol.versions import THIS_RELEASE, Release
from tests.support.autojump_loop import let_pass
from tests.support.blocked_clients import Stage, staged
from tests.support.top_screen import screen

VIEWS = ("queue status", "top", "web UI")


class Operator:
    """Looks at a replica, and runs the commands that it is shown."""

    def __init__(self, stage: Stage, capsys: pytest.CaptureFixture[str]) -> None:
        self.stage, self._capsys = stage, capsys
        self.address = stage.server.config.listen

    async def queue(
        self, name: str = "orders", namespace: str | None = None, **options: Any
    ) -> aio.Queue[Any]:
        client = await self.stage.client("worker", session_ttl="1h", namespace=namespace)
        return aio.Queue(name, client=client, **options)

    async def run(self, *words: str) -> str:
        assert await asyncio.to_thread(run, ["--address", self.address, *words]) == 0
        return "".join(self._capsys.readouterr())

    async def follow(self, command: str) -> int:
        assert command.startswith(f"raftcoord --address {self.address} ")
        code = await asyncio.to_thread(run, shlex.split(command)[1:])
        self._capsys.readouterr()
        return code

    async def web_rows(self) -> list[dict[str, Any]]:
        viewer = await self.stage.viewer()
        viewer.commands = CommandFormatter(self.address)
        return (await Api(viewer).read_handlers["queues"](""))["rows"]

    async def text(self, view: str) -> str:
        """Return what a view says about blocked groups, among other things."""
        if view != "web UI":
            return await self.run(*view.split(), *(["orders"] if view != "top" else []))
        found = (group for row in await self.web_rows() for group in row["groups"] if group["blocked"])
        return "".join(
            f"{line}\n" for each in found for line in (each["blocked"], *map(": ".join, each["steps"]))
        )

    async def command(self, view: str, purpose: str) -> str:
        [command] = re.findall(rf"{purpose}:\s+(raftcoord .*)", await self.text(view))
        return command


@pytest.fixture
def operator(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> AbstractAsyncContextManager[Operator]:
    @asynccontextmanager
    async def started() -> AsyncIterator[Operator]:
        async with staged(tmp_path) as stage:
            yield Operator(stage, capsys)

    return started()


async def poison(queue: aio.Queue[Any]) -> None:
    await queue.put_many(["poison", "paid", "shipped"], group="order-7")
    await (await queue.claim()).nack(delay="1h", reason="bad address")


async def waiting(queue: aio.Queue[Any]) -> list[Any]:
    return [(item.value, item.is_parked) async for item in queue.items()]


async def test_idle_workers_beside_parked_items_raise_no_alarm(operator: Operator) -> None:
    orders = await operator.queue()
    for name, count in (("small", 3), ("large", 40), ("single", 1)):
        await orders.put_many(range(count), group=name)
    await orders.put("tomorrow", delay="1d", group="small")
    claims = [await orders.claim() for _ in range(3)]
    await operator.stage.block(asyncio.wait_for(orders.claim(), None))
    status, top = await operator.text("queue status"), await operator.text("top")
    assert status.startswith("Active: ")
    assert re.search(r"ready +0\ndelayed +1\nparked +41 \(group limit: 1\)\nclaimed +3", status)
    assert re.findall(r'(?m)^"(\w+)" +(\d+) +1', status) == [("large", "39"), ("small", "2")]
    assert re.findall(r'(?m)^"(\w+)" +orders +(\d+) +1', top) == [("large", "39"), ("small", "2")]
    assert re.search(r"orders +queue +42 \(41 parked\)", top)
    assert not re.search("(?i)blocked|stalled|aside", status + top)
    [row] = await operator.web_rows()
    assert (row["ready"], row["delayed"], row["parked"], row["status"]["cause"]) == (0, 1, 41, None)
    assert [(each["name"], each["blocked"]) for each in row["groups"]] == [("large", None), ("small", None)]
    for claim in claims:
        await claim.ack()


async def test_command_whose_item_was_retried_meanwhile_points_to_the_status(
    operator: Operator, capsys: pytest.CaptureFixture[str]
) -> None:
    await poison(orders := await operator.queue())
    command = await operator.command(VIEWS[0], "retry the item now")
    assert await orders.reschedule("1h", id=(await orders.groups())[0].blocked_by.id)
    assert await asyncio.to_thread(run, shlex.split(command)[1:]) == 1
    assert "queue status orders` again" in capsys.readouterr().err


@pytest.mark.parametrize("view", VIEWS)
@pytest.mark.parametrize(
    ("purpose", "head"), [("retry the item now", ["poison", "paid"]), ("delete it", ["paid"])]
)
async def test_command_unblocks_a_group_behind_a_retry_and_is_safe_to_repeat(
    operator: Operator, view: str, purpose: str, head: list[str]
) -> None:
    await poison(orders := await operator.queue())
    assert re.search(
        r'"order-7" \(2 parked\) is blocked by "poison": .*bad address', await operator.text(view)
    )
    command = await operator.command(view, purpose)
    for code in (0, 1):
        assert await operator.follow(command) == code
        assert await waiting(orders) == [(value, value != head[0]) for value in (*head, "shipped")]
    assert "is blocked" not in await operator.text(view)


@pytest.mark.parametrize("view", VIEWS)
@pytest.mark.parametrize(
    ("options", "purposes", "values"),
    [
        ({}, ["end it and retry the item"], ["hangs", "paid"]),
        ({}, ["delete it"], ["paid"]),
        ({"dead_letter": "dead"}, ["dead-letter it"], ["paid"]),
        ({"deliveries_max": 1, "dead_letter": False}, ["end it and drop the item"], ["paid"]),
        ({"deliveries_max": 1, "dead_letter": "dead"}, ["end it and dead-letter the item"], ["paid"]),
    ],
)
async def test_commands_unblock_a_group_behind_a_hung_job_and_are_safe_to_repeat(
    operator: Operator, view: str, options: dict[str, Any], purposes: list[str], values: list[str]
) -> None:
    orders = await operator.queue(**options)
    await orders.put_many(["hangs", "paid"], group="order-7")
    hung = await orders.claim()
    assert "is blocked" not in await operator.text(view)
    await let_pass(65)
    text = await operator.text(view)
    assert 'is blocked by "hangs": delivered 1 time, claimed for 1 min by worker' in text
    assert len(re.findall(rf"(?m)take-back orders {hung.fence}$", text)) == 1
    followed = []
    for purpose in purposes:
        followed.append(await operator.command(view, purpose))
        assert await operator.follow(followed[-1]) == 0
    for value in values:
        async with orders.claim(timeout=30) as claim:
            assert claim.value == value
            assert {await operator.follow(command) for command in followed} == {1}


@pytest.mark.parametrize("view", VIEWS)
async def test_group_that_snoozes_without_end_is_blocked_and_its_command_outlasts_further_snoozes(
    operator: Operator, view: str
) -> None:
    orders = await operator.queue()
    await orders.put_many(["throttled", "paid"], group="order-7")

    async def snooze(times: int) -> None:
        for _ in range(times):
            await (await orders.claim()).snooze("5s")

    await snooze(11)
    assert "is blocked" not in await operator.text(view)
    await snooze(1)
    assert 'is blocked by "throttled": snoozed for 1 min in total, retry in' in await operator.text(view)
    command = await operator.command(view, "delete it")
    await snooze(2)
    assert [await operator.follow(command) for _ in range(2)] == [0, 1]
    assert await waiting(orders) == [("paid", False)]


async def test_commands_unblock_a_group_before_cluster_version_10(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with staged(tmp_path, release=Release("0.16.0", THIS_RELEASE.first_releases[:9])) as stage:
        operator = Operator(stage, capsys)
        orders = await operator.queue()
        await orders.put_many(["hangs", "paid"], group="order-7")
        hung = await orders.claim()
        await let_pass(65)
        assert (await operator.web_rows())[0]["groups"][0]["skip"] is None
        for purpose in ("delete it next", "delete it"):
            command = await operator.command(VIEWS[0], purpose)
            assert [await operator.follow(command) for _ in range(2)] == [0, 1]
        assert (hung.value, await waiting(orders)) == ("hangs", [("paid", False)])


@pytest.mark.parametrize("view", VIEWS[1:])
@pytest.mark.parametrize(("name", "namespace"), [("-my orders ", None), ("$(orders)", "shop")])
async def test_command_reaches_a_queue_with_an_awkward_name(
    operator: Operator, view: str, name: str, namespace: str | None
) -> None:
    await poison(orders := await operator.queue(name, namespace))
    assert await operator.follow(await operator.command(view, "retry the item now")) == 0
    assert (await orders.status()).ready == 1


async def test_control_characters_are_escaped_and_never_part_of_a_command(operator: Operator) -> None:
    orders = await operator.queue("orders\x1b[2J")
    await orders.put_many(["[bold]\x1b[2J", "paid"], group="two\nlines\x1b[2J")
    await (await orders.claim()).nack(delay="1h", reason="bad\x1b[2J")
    for text in (await operator.text("top"), await operator.text("web UI")):
        assert '"two\\nlines\\u001b[2J" (1 parked) is blocked by "[bold]' in text
        assert not re.search("\x1b|queue (cancel|skip)", text)


async def test_json_has_the_groups_and_does_not_call_their_queue_stopped(operator: Operator) -> None:
    await poison(orders := await operator.queue())
    await orders.put_many(range(9), group="large")
    status = json.loads(await operator.run("queue", "status", "orders", "--json"))
    top = json.loads(await operator.run("top", "--json"))
    assert (top["stopped_queues"], status["is_stalled"]) == ([], False)
    for queue in (status, *top["grouped_queues"]):
        blocked, large = queue["groups"]
        assert (queue["parked"], large) == (
            10,
            {"name": "large", "parked": 8, "active": 1, "blocked_by": None},
        )
        assert blocked["blocked_by"]["id"] == (await orders.groups())[0].blocked_by.id
    assert (await operator.text("queue status")).startswith("Blocked: ")
    assert "has a blocked group" in await operator.run("queue", "items", "orders")


async def test_take_back_and_web_ui_say_what_holds_a_group(operator: Operator) -> None:
    orders = await operator.queue(group_limit=2)
    await orders.put_many(range(3), group="order-7")
    claim = await orders.claim()
    assert "keeps its place in its group" in await operator.run(
        "queue", "take-back", "orders", str(claim.fence)
    )
    assert [row["status"]["group_limit"] for row in await operator.web_rows()] == [2]


async def test_blocked_groups_beyond_those_shown_are_counted_and_the_largest_come_first(
    operator: Operator,
) -> None:
    orders = await operator.queue()
    for size in range(2, 27):
        await orders.put_many(range(size), group=f"size {size}")
        await (await orders.claim()).nack(delay="1h")
    status = await operator.text("queue status")
    assert re.findall(r'Group "size (\d+)"', status) == ["26", "25", "24", "23", "22"]
    assert re.findall(r"and (\d+) more blocked groups", status) == ["20"]
    [row] = await operator.web_rows()
    assert (row["blocked_count"], row["groups"][0]["name"]) == (25, "size 26")


async def test_web_ui_refuses_to_requeue_shared_dead_letters_and_names_the_command(
    operator: Operator,
) -> None:
    orders, mail = [await operator.queue(name, dead_letter="dead") for name in ("orders", "mail")]
    for queue in (orders, mail):
        await queue.put(1)
        await (await queue.claim()).reject("gone")
    viewer = await operator.stage.viewer()
    viewer.commands = CommandFormatter(operator.address)
    [key] = [row["key"] for row in await operator.web_rows() if row["name"] == "orders"]
    with pytest.raises(Conflict, match="'mail' shares") as caught:
        await Api(viewer).write_handlers["put_back"](key, 2)
    assert await orders.qsize() == 0
    assert await operator.follow(str(caught.value).split("`")[1]) == 0
    assert await orders.qsize() == 2


async def test_diagnosis_does_not_page_through_parked_items(operator: Operator) -> None:
    orders, viewer = await operator.queue(), await operator.stage.viewer()
    await orders.put_many(range(500), group="large")
    await orders.put("ready", group="small")
    async with orders.claim():
        summary = await viewer.queue_summary(orders._key)
        assert (await diagnose(viewer, orders._key, summary, pages_max=10)).listed == 2


def noting_reads(viewer: Viewer) -> list[bytes]:
    reads, read = [], viewer.groups

    async def note(queue: bytes, count_max: int) -> Any:
        reads.append(queue)
        return await read(queue, count_max)

    viewer.groups = note
    return reads


async def test_top_reads_a_bounded_share_of_200_grouped_queues_and_reaches_them_all(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert groups._CHECKED_MAX == blocking.CHECKED_MAX
    monkeypatch.setattr(groups, "SCAN_ITEMS_MAX", 50 * (groups._READ_ITEMS + 1))
    viewer = await operator.stage.viewer()
    queues = [aio.Queue(f"q{number:03}", client=viewer.client) for number in range(200)]
    await asyncio.gather(
        *(queue.put_many(range(5), group="g") for queue in queues[2:]), *map(poison, queues[:2])
    )
    reads, scanner = noting_reads(viewer), QueueScanner(viewer)
    lines = screen(await _fetch(viewer, scanner), viewer)
    assert (len(reads), len(lines) <= 24) == (50, True)
    for text in (
        "is blocked by",
        "Blocked groups in 1 more queue",
        "Not checked yet: 150 queues",
    ):
        assert text in "".join(lines)
    for refreshes in range(2, 11):
        overview, _, _ = await _fetch(viewer, scanner)
        assert len(reads) == 50 * refreshes
    assert all(reads.count(queue._key) >= 2 for queue in queues)
    assert [name for name, each in overview.grouped.items() if each.blocked] == ["q000", "q001"]
    await queues[0].cancel(id=overview.grouped["q000"].blocked[0].blocked_by.id)
    assert not (await _fetch(viewer, scanner))[0].grouped["q000"].blocked


async def test_top_reads_no_groups_without_parked_items_and_reports_a_failed_read(operator: Operator) -> None:
    async def time_out(queue: bytes, count_max: int) -> None:
        raise CallTimeout("no replica responded")

    orders, viewer = await operator.queue(), await operator.stage.viewer()
    await orders.put("only", group="order-7")
    reads = noting_reads(viewer)
    assert ((await _fetch(viewer, QueueScanner(viewer)))[0].grouped, reads) == ({}, [])
    await orders.put("parked", group="order-7")
    viewer.groups = time_out
    text = "".join(screen(await _fetch(viewer, QueueScanner(viewer)), viewer))
    assert "Not checked yet: 1 queue" in text
    assert "2 (1 parked)" in text
