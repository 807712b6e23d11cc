"""Queue groups through the asyncio client, against a replica."""

import contextlib
import enum
import http
import pickle

import pytest

from raftcoord import ClaimRequired, UnsupportedVersion, aio
from raftcoord.objects.queue.handles.headers import group_in, pack_headers
from raftcoord.objects.queue.operations import GROUP_CHARS_MAX, GROUP_HEADER
from raftcoord.protocol.versions import THIS_RELEASE, Release
from tests.support.queue_helpers import filled
from tests.support.server_harness import serving


@contextlib.asynccontextmanager
async def connected(directory, version=9):
    release = Release(THIS_RELEASE.name, THIS_RELEASE.first_releases[:version])
    async with (
        serving(directory, release=release) as server,
        aio.Client(server.config.listen, set_as_default=False) as client,
    ):
        yield client


async def listed(queue):
    return [(item.value, item.group, item.is_parked) async for item in queue.items()]


class Tenant(enum.IntEnum):
    SEVEN = 7


async def test_group_works_in_every_kind_of_put(tmp_path):
    async with connected(tmp_path) as client:
        jobs = aio.Queue("jobs", client=client, group_limit=1)
        await jobs.put(0, group=7)
        await jobs.put_many([1], group="7")
        async with client.pipeline() as writes:
            await writes.put(jobs, 2, group=Tenant.SEVEN)
        await client.transact(lambda tx: [tx.put(jobs, 3, group=7), tx.put_many(jobs, [4], group=7)])
        assert await listed(jobs) == [(number, "7", number > 0) for number in range(5)]


@pytest.mark.parametrize(
    ("group", "error"),
    [(None, ValueError), ("", ValueError), ("x" * (GROUP_CHARS_MAX + 1), ValueError)]
    + [(group, TypeError) for group in (True, 1.5, b"a", ("a",))],
)
async def test_missing_or_invalid_group_changes_nothing(group, error):
    async with filled(0, version=9) as (_, plain):
        jobs = aio.Queue("jobs", client=plain.client, group_limit=1)
        with pytest.raises(error, match="group"):
            await jobs.put(1, group=group)
        with pytest.raises(error, match="group"):
            await jobs.put_many([1], group=group)
        with pytest.raises(error, match="group"):
            await plain.client.transact(lambda tx: tx.put(jobs, 1, group=group))
        await jobs.put(2, group="x" * GROUP_CHARS_MAX)
        assert await jobs.qsize() == 1


async def test_forwarded_header_makes_no_group():
    async with filled(0, version=9) as (_, jobs):
        await jobs.put(1, group="a", headers={"trace": "x"})
        async with jobs.claim() as claim:
            assert (claim.group, claim.headers) == ("a", {"trace": "x", GROUP_HEADER: "a"})
            await jobs.put(2, headers=claim.headers)
            await jobs.put(3, headers=claim.headers, group="b")
        assert await listed(jobs) == [(2, None, False), (3, "b", False)]
        async with jobs.claim() as claim:
            assert (claim.group, claim.headers) == (None, {"trace": "x", GROUP_HEADER: "a"})


@pytest.mark.parametrize("count", [0, 14, 15, 300])
@pytest.mark.parametrize("group", ["a", None])
async def test_listed_item_keeps_its_headers_and_group_when_pickled(count, group):
    headers = {GROUP_HEADER: "a"} | {str(number): http.HTTPMethod.GET for number in range(count)}
    async with filled(0, version=9) as (_, jobs):
        await jobs.put(1, group=group, headers=headers)
        (item,) = [pickle.loads(pickle.dumps(item)) async for item in jobs.items()]  # noqa: S301
        assert (item.group, item.headers) == (group, headers)


@pytest.mark.parametrize("entry", [b"", b"\xa0\xa0", b"\xafraftcoord-group\x07", b"\xafraftcoord-group\xa0"])
def test_headers_that_no_client_writes_have_no_group(entry):
    assert group_in(b"\xdf\0\0\0\1" + entry) is None


def test_stored_form_of_a_group_never_changes():
    stored = b"\xdf\0\0\0\1\xafraftcoord-group\xa17"
    assert (pack_headers(None, 7), group_in(stored)) == (stored, "7")


async def test_put_keeps_its_group_when_its_declared_limit_was_replaced():
    async with filled(0, version=9) as (_, jobs):
        await jobs.configure(group_limit=3)
        await jobs.configure(group_limit=1)
        await aio.Queue("jobs", client=jobs.client, group_limit=3).put_many([1, 2], group="a")
        assert await listed(jobs) == [(1, "a", False), (2, "a", True)]


@pytest.mark.parametrize("batch", [False, True, 2])
async def test_get_points_to_claim(batch):
    async with filled(0, version=9) as (_, jobs):
        await jobs.put_many([1, 2], group="a")
        with pytest.raises(ClaimRequired, match=r"queue 'jobs'.*use `claim`"):
            await jobs.get(batch=batch)
        assert await jobs.qsize() == 2


async def test_worker_with_a_limit_warns_once_about_items_without_a_group(caplog):
    async with filled(0, version=9) as (_, jobs):
        other = aio.Queue("other", client=jobs.client)
        worker = aio.QueueGroup([other, aio.Queue("jobs", client=jobs.client, group_limit=1)], jobs.client)
        await other.put(0)
        await jobs.put(1, group="a")
        await worker.claim_many(9)
        assert not caplog.messages
        await jobs.put_many([2, 3], headers={"note": "x"})
        await worker.claim_many(9)
        assert caplog.messages == ["queue_item_without_group object=queue 'jobs'"]


async def test_status_names_the_item_that_blocks_a_group():
    async with filled(0, version=9) as (_, jobs):
        assert ((await jobs.status()).parked, await jobs.groups()) == (0, [])
        await jobs.put_many(["poison", "next"], group="a")
        await jobs.put_many(range(3), group="b")
        await (await jobs.claim()).nack(delay="1h", reason="bad address")
        status = await jobs.status()
        assert (status.ready, status.delayed, status.parked) == (1, 1, 3)
        (group,) = status.blocked_groups
        assert (group.name, group.parked, group.active, group.claim) == ("a", 1, 1, None)
        assert (group.blocked_by.value, group.blocked_by.is_parked) == ("poison", False)
        assert [each.name for each in await jobs.groups()] == ["a", "b"]
        assert await jobs.cancel(id=group.blocked_by.id)
        assert [(each.name, each.blocked_by) for each in await jobs.groups(limit=1)] == [("b", None)]


async def test_cluster_before_version_9_refuses_groups(tmp_path):
    async with connected(tmp_path, 8) as client:
        plain, jobs = aio.Queue("jobs", client=client), aio.Queue("jobs", client=client, group_limit=1)
        for call in (
            lambda: plain.put(1, group="a"),
            lambda: client.transact(lambda tx: tx.put(plain, 1, group="a")),
            lambda: plain.configure(group_limit=2),
            lambda: jobs.claim(0),
        ):
            with pytest.raises(UnsupportedVersion, match=r"`group_limit` need .* 9.*raftcoord upgrade"):
                await call()
        assert (await plain.qsize(), await plain.groups()) == (0, [])


async def test_pickle_mentions_group_limit_only_if_it_was_given():
    async with filled(0, version=9) as (_, jobs):
        assert b"group_limit" not in pickle.dumps(jobs)  # an older release can load it
        assert b"group_limit" in pickle.dumps(aio.Queue("jobs", client=jobs.client, group_limit=2))
