"""`queue status` and the web UI tell failing jobs from hung workers, or name both."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Admin, CallTimeout, DeliveryFailure, aio
from raftcoord.cli.app import run
from raftcoord.console.api import Api
from raftcoord.console.queue_diagnosis import PAGE_ITEMS, Cause, cause_of, diagnose
from raftcoord.objects.queue.operations import QueueSummary
from tests.support.autojump_loop import let_pass
from tests.support.blocked_clients import Stage, staged

ERROR = "ConnectionError: the database is down"
SECRET = "a secret of replicas"


@pytest.mark.parametrize(
    ("ready", "claim_s", "failures", "cause"),
    [
        (0, None, [], Cause.FAILING),
        (9, None, [("nack", 59)], Cause.FAILING),
        (9, 29, [("nack", 1), ("timed_out", 70)], Cause.FAILING),
        (9, None, [("nack", 60)], Cause.UNCLEAR),
        (9, 30, [("nack", 1)], Cause.UNCLEAR),
        (9, None, [("timed_out", 1), ("nack", 2)], Cause.UNCLEAR),
        (9, None, [("timed_out", 1), ("timed_out", 2)], Cause.UNCLEAR),
        (9, 1, [("session_expired", 1)], Cause.UNCLEAR),
        (9, None, [], Cause.UNCLEAR),
        (9, 94, [], Cause.UNCLEAR),
        (9, 95, [], Cause.HANGING),
        (0, 100, [], Cause.HANGING),
        (9, None, [("timed_out", 1)], Cause.HANGING),
        (9, 1, [("taken_back", 1), ("taken_back", 2)], Cause.HANGING),
    ],
)
def test_queue_is_said_to_hang_only_if_nothing_suggests_failing_jobs(
    ready: int, claim_s: int | None, failures: list[tuple[str, int]], cause: Cause
) -> None:
    summary = QueueSummary(
        ready, claimed=int(bool(claim_s)), oldest_claim_ms=claim_s and claim_s * 1000, unfinished_ms=100_000
    )
    found = [DeliveryFailure(*each, "", 1, "", "", "") for each in failures]
    assert cause_of(summary._replace(is_stalled=True), found) is cause


def test_running_job_without_any_known_failure_keeps_the_remedies_for_a_hang() -> None:
    assert cause_of(QueueSummary(claimed=1, oldest_claim_ms=0, unfinished_ms=20_000), []) is Cause.HANGING


async def fail(jobs: aio.Queue[int], count: int, message: str = "the database is down") -> None:
    for _ in range(count):
        with contextlib.suppress(ConnectionError):
            async with jobs.claim():
                raise ConnectionError(message)


async def seen_by_operator(stage: Stage, capsys: pytest.CaptureFixture[str]) -> tuple[str, dict[str, Any]]:
    """Return the output of `queue status`, and the queue's status in the web UI."""
    rows = (await Api(await stage.viewer()).read_handlers["queues"]("jobs"))["rows"]
    command = ["--address", stage.server.config.listen, "queue", "status", "jobs"]
    assert await asyncio.to_thread(run, command) == 0
    return capsys.readouterr().out, rows[0]["status"]


@pytest.mark.parametrize(
    "options",
    [
        {"retry_delay": "1h"},
        {"retry_delay": "1h", "time_limit": "2m"},
        {"deliveries_max": 1, "dead_letter": "dead"},
    ],
    ids=["retries", "time limit", "dead letters"],
)
async def test_outage_behind_a_backlog_shows_its_error_and_no_command_that_discards_jobs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], options: dict[str, Any]
) -> None:
    async with staged(tmp_path) as stage:
        jobs = aio.Queue[int]("jobs", client=await stage.client("worker", session_ttl="1h"), **options)
        await jobs.put_many(range(2 * PAGE_ITEMS))

        async def check(headline: str, cause: str, advice: str) -> None:
            text, status = await seen_by_operator(stage, capsys)
            assert text.startswith(headline)
            assert f"recent failure  {ERROR} (failed " in text
            assert advice in text
            assert not [each for each in ("configure", "dead-letter its", "Restart them") if each in text]
            assert (status["cause"], status["failure"]["summary"]) == (cause, ERROR)

        await fail(jobs, 5, "an earlier error")
        await let_pass(2)
        await fail(jobs, 1)
        await check("Failing", "failing", "Every recent job has failed")
        await let_pass(70)
        await check("Stalled", "unclear", "Jobs may be failing, or workers may hang")
        await fail(jobs, 1)
        async with jobs.claim():
            await check("Stalled", "failing", "Every recent job has failed")
            await let_pass(61)
            await check("Stalled", "unclear", "restart it: process ")
        await let_pass(2)
        async with jobs.claim():
            text, status = await seen_by_operator(stage, capsys)
        assert text.startswith("Active")
        assert ("recent failure" in text, status["failure"]) == (False, None)


@pytest.mark.parametrize("retry_delay", [0, "1s"])
async def test_queue_is_failing_while_one_job_keeps_failing_even_if_others_succeed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], retry_delay: Any
) -> None:
    async with staged(tmp_path) as stage:
        client = await stage.client("worker", session_ttl="1h")
        jobs = aio.Queue[int]("jobs", client=client, retry_delay=retry_delay)

        async def check(failures: int) -> None:
            text, status = await seen_by_operator(stage, capsys)
            assert (text.startswith("Failing"), status["failures"]) == (bool(failures), failures)
            assert not failures or (f"has failed {failures} times" in text and "take-back" not in text)

        await jobs.put(0)
        await fail(jobs, 4)
        await check(0)
        await fail(jobs, 1)
        await check(5)
        await jobs.put(1, priority=9)
        await (await jobs.claim()).ack()
        await check(5)
        await fail(jobs, 1)
        async with jobs.claim():
            await check(6)
        await check(0)


async def test_failed_job_that_no_worker_takes_lacks_a_consumer(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with staged(tmp_path) as stage:
        jobs = aio.Queue[int]("jobs", client=await stage.client("worker", session_ttl="1h"), retry_delay=0)
        await jobs.put(0)
        await fail(jobs, 5)
        await let_pass(61)
        text, status = await seen_by_operator(stage, capsys)
        assert (text.startswith("No consumers"), status["failures"]) == (True, 0)


async def test_queue_status_does_not_ask_for_consumers_of_a_dead_letter_queue(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with staged(tmp_path) as stage:
        mail = aio.Queue[int](
            "mail", client=await stage.client("worker"), deliveries_max=1, dead_letter="jobs"
        )
        await mail.put(0)
        await fail(mail, 1)
        text, _ = await seen_by_operator(stage, capsys)
        assert text.startswith("Dead letters: this queue holds the failed items of mail.")


async def test_queue_status_finds_a_failure_behind_old_dead_letters_and_escapes_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with staged(tmp_path) as stage:
        client = await stage.client("worker", session_ttl="1h")
        jobs = aio.Queue[int]("jobs", client=client, deliveries_max=1, dead_letter="dead")
        await aio.Queue[int]("dead", client=client).put_many(range(PAGE_ITEMS))
        await jobs.put_many(range(9))
        await fail(jobs, 5, "down\x1b[2J\nready 0")
        text, status = await seen_by_operator(stage, capsys)
    [line] = [line for line in text.split("\n") if "down" in line]
    assert line.isprintable()
    assert "ready 0" in line
    assert (status["cause"], status["failure"]) == ("unclear", None)  # the page reads only one page


async def test_queue_diagnosis_names_both_causes_if_it_cannot_read_the_failures(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(*arguments: object, **options: object) -> None:
        raise CallTimeout("no replica responded")

    async with staged(tmp_path, secret=SECRET) as stage:
        admin = Admin(stage.server.config.listen, secret=SECRET)
        writer = await asyncio.to_thread(admin.add_token, "writer", write=["*"])
        reader = await asyncio.to_thread(admin.add_token, "reader", read=["jobs"])
        client = await stage.client("worker", token=writer, session_ttl="1h")
        jobs = aio.Queue[int]("jobs", client=client, deliveries_max=1, dead_letter="dead")
        await jobs.put_many(range(9))
        await fail(jobs, 5)
        viewer, key = await stage.viewer(token=reader), client.key_of("jobs")
        summary = await viewer.queue_summary(key)
        assert await diagnose(viewer, key, summary) == (Cause.UNCLEAR, None, 4)
        assert not await asyncio.to_thread(admin.last_refusals)
        monkeypatch.setattr(viewer, "items", time_out)
        assert await diagnose(viewer, key, summary) == (Cause.UNCLEAR, None, 0)


@pytest.mark.parametrize("is_retrying", [True, False])
async def test_queue_diagnosis_finds_the_failure_of_a_claimed_or_ready_item(
    tmp_path: Path, is_retrying: bool
) -> None:
    async with staged(tmp_path) as stage:
        client, viewer = await stage.client("worker"), await stage.viewer()
        jobs, key = aio.Queue[int]("jobs", client=client), client.key_of("jobs")
        await jobs.put_many(range(2))
        claims = [await jobs.claim()]
        await (await jobs.claim()).nack(delay=0, reason="no disk")
        claims += [await jobs.claim()] if is_retrying else []
        diagnosis = await diagnose(viewer, key, await viewer.queue_summary(key))
        assert (str(diagnosis.failure), diagnosis.listed) == ("no disk", 2)
        for claim in claims:
            await claim.ack()
