"""The `Queue` methods that act on one group, against a replica."""

import contextlib

import pytest

from raftcoord import InconsistentOptions, LockLost, UnsupportedVersion, aio
from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.replica import group_control
from raftcoord.protocol.versions import THIS_RELEASE, Release
from tests.support.queue_helpers import filled
from tests.support.server_harness import serving


@pytest.fixture(autouse=True)
def short_steps(monkeypatch):
    monkeypatch.setattr(group_control, "STEP_ITEMS_MAX", 3)


@contextlib.asynccontextmanager
async def jobs_at(tmp_path, version=THIS_RELEASE.max_version):
    release = Release("0.17.0", THIS_RELEASE.first_releases[:version])
    async with (
        serving(tmp_path, release=release) as server,
        aio.Client(server.config.listen, set_as_default=False) as client,
    ):
        yield aio.Queue("jobs", client=client, deliveries_max=1, dead_letter="dead")


async def values(queue, **options):
    return [item.value async for item in queue.items(**options)]


async def fail(jobs, *items):
    for value, group in items:
        await jobs.put(value, group=group)
        await (await jobs.claim()).nack()


async def test_skip_with_the_blocker_id_is_safe_to_repeat(tmp_path):
    async with jobs_at(tmp_path) as jobs:
        await jobs.configure(deliveries_max=9)
        await jobs.put_many(["first", "second", "third"], group=7)
        await (await jobs.claim()).nack("1h", reason="HTTP 500")
        (group,) = (await jobs.status()).blocked_groups
        assert await jobs.skip(7, id=group.blocker_id)
        async with jobs.claim() as claim:
            assert (claim.value, await jobs.skip(7, id=group.blocker_id)) == ("second", False)
        (letter,) = [item async for item in (await jobs.dead_letters()).items()]
        assert (letter.value, letter.last_failure.cause, str(letter.last_failure)) == (
            "first",
            "skipped",
            "HTTP 500",
        )


async def test_skip_without_a_dead_letter_queue_drops_only_on_request(tmp_path):
    async with jobs_at(tmp_path) as jobs:
        plain = aio.Queue("plain", client=jobs.client)
        await plain.put("hangs", group="anna")
        claim = await plain.claim()
        with pytest.raises(InconsistentOptions, match="no dead-letter queue"):
            await plain.skip("anna")
        assert await plain.skip("anna", drop=True)
        with pytest.raises(LockLost):
            await claim.ack()


async def test_one_group_is_listed_and_cleared_but_keeps_its_dead_letters(tmp_path):
    async with jobs_at(tmp_path) as jobs:
        await fail(jobs, ("failed", "anna"))
        await jobs.put_many(range(8), group="anna")
        await jobs.put_many(list("abcde"))
        await jobs.put("other", group="ben")
        assert await values(jobs, group="anna") == list(range(8))
        assert await jobs.clear_group("anna") == 8
        assert await values(jobs) == [*"abcde", "other"]
        assert await (await jobs.dead_letters()).clear_group("anna") == 1


async def test_only_one_groups_dead_letters_are_requeued(tmp_path):
    async with jobs_at(tmp_path) as jobs:
        await fail(jobs, *[("other", "ben")] * 7, (1, "anna"), ("plain", None), (2, "anna"), (3, "anna"))
        progress = []
        assert await jobs.requeue_dead_letters(group="anna", limit=1) == 1
        assert await jobs.requeue_dead_letters(group="anna", on_progress=lambda *at: progress.append(at)) == 2
        assert (await values(jobs), progress[-1]) == ([1, 2, 3], (2, 2))


async def test_group_of_an_ungrouped_claim_selects_nothing(tmp_path):
    async with jobs_at(tmp_path) as jobs:
        await fail(jobs, ("failed", "anna"))
        for call in (
            jobs.requeue_dead_letters(group=None),
            values(jobs, group=None),
            jobs.clear_group(None),
            jobs.skip(None),
        ):
            with pytest.raises(TypeError, match="not None: None names no group"):
                await call
        assert await jobs.qsize() == 0


async def test_dead_letter_that_is_no_name_asks_for_one(tmp_path):
    async with jobs_at(tmp_path) as jobs:
        for mistake in (True, jobs):
            with pytest.raises(TypeError, match="dead_letter must be the name of a queue"):
                await jobs.configure(dead_letter=mistake)


async def test_version_9_lists_a_group_and_names_the_upgrade_for_the_rest(tmp_path):
    async with jobs_at(tmp_path, 9) as jobs:
        await fail(jobs, ("failed", "anna"))
        assert await values(await jobs.dead_letters(), group="anna") == ["failed"]
        for call in jobs.requeue_dead_letters(group="anna"), jobs.clear_group("anna"), jobs.skip("anna"):
            with pytest.raises(UnsupportedVersion, match="raftcoord upgrade"):
                await call
        with pytest.raises(InconsistentOptions, match="raftcoord upgrade"):
            await aio.Queue("rejects", client=jobs.client, dead_letter="dead").put(1)


@pytest.mark.parametrize("version", [10, 11])
async def test_clearing_a_group_commits_no_steps_over_the_items_between_its_own(version):
    async with filled(0, version, group_limit=9) as (peer, jobs):
        for options in {"priority": 5}, {}, {"ttl": "1h"}, {"delay": "1h"}:
            await jobs.put_many(range(30), **options)
            await jobs.put("own", group="a", **options)
            await jobs.put_many(range(30), **options)
        assert (await jobs.clear_group("a"), await jobs.qsize()) == (4, 240)
        assert len(peer.asked(ops.ClearGroup)) == (7 if version == 11 else 81)


async def test_requeueing_a_group_commits_no_steps_over_other_dead_letters():
    async with filled(0) as (peer, jobs):
        await jobs.configure(deliveries_max=1, dead_letter="dead")
        await fail(jobs, *[(number, "a" if number % 20 == 10 else "b") for number in range(40)])
        assert (await jobs.requeue_dead_letters(group="a"), await values(jobs)) == (2, [10, 30])
        assert len(peer.asked(ops.MoveGroup)) == 4
