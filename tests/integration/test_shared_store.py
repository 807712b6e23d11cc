"""Several applications share a store on a real replica, and one of them leaks."""

import time

import pytest

import raftcoord
from raftcoord.brokers.quota import using_reserve

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shared():
    with raftcoord.LocalCluster(1, limits={"store_bytes_max": 2 << 20}) as cluster:
        yield cluster


@pytest.fixture
def admin(shared):
    return raftcoord.Admin(shared.address, secret=shared.secret)


def flood(queue):
    for _ in range(400):
        queue.put_many(["x" * 1000] * 50)


def test_producer_without_consumer_fills_only_its_own_prefix(shared, admin):
    billing = admin.add_token("billing", write=["billing/"])
    crawler = admin.add_token("crawler", write=["crawler/"])
    admin.set_quota("crawler/", "1MB")
    with raftcoord.Client(shared.address, token=crawler, namespace="crawler") as client:
        pages = raftcoord.Queue("pages")
        with pytest.raises(raftcoord.StoreFull, match="the prefix 'crawler/' is over its quota"):
            flood(pages)
        with pytest.raises(raftcoord.StoreFull, match="'crawler/'"):
            client.transact(lambda transaction: transaction.put(pages, 1))
        with pytest.raises(raftcoord.StoreFull, match="'crawler/'"), client.pipeline() as pipeline:
            pipeline.put(pages, 1)
        with pytest.raises(raftcoord.StoreFull, match="'crawler/'"), using_reserve():
            flood(pages)
        with pytest.raises(raftcoord.AccessDenied):
            raftcoord.Admin(shared.address, token=crawler).remove_quota("crawler/")
    with raftcoord.Client(shared.address, token=billing):
        assert raftcoord.Variable("billing/count").add() == 1
        raftcoord.Service("billing/web").register("host1:80")
        with (election := raftcoord.Election("billing/boss", "host1")):
            assert election.leader()
    rows = [(row.prefix, row.quota_bytes, row.state) for row in admin.quotas()]
    assert rows == [("crawler/", 1_000_000, "overfull"), ("billing/", None, "ok")]
    assert [admin.remove_quota("crawler/") for _ in range(2)] == [True, False]


def test_objects_per_request_take_no_space_once_idle(shared, admin):
    with raftcoord.Client(shared.address, token=admin.add_token("shop", write=["shop/"])) as client:
        raftcoord.Event("shop/open", unused_ttl="1h").set()
        for name in (f"shop/{number}" for number in range(20)):
            raftcoord.Pub(name, retention_age="100ms", unused_ttl="300ms").put("done")
            raftcoord.Event(name, unused_ttl="300ms").set()
            raftcoord.Latch(name, 1, unused_ttl="300ms").count_down()
            with raftcoord.Semaphore(name, 2, unused_ttl="300ms"), raftcoord.Lock(name):
                pass
        deadline = time.monotonic() + 30
        while (left := [info.name for info in client.names("shop/")]) != ["shop/open"]:
            assert time.monotonic() < deadline, left
            time.sleep(0.1)
        raftcoord.Event("shop/open").clear()
    assert "shop/" not in [row.prefix for row in admin.quotas()]


@pytest.mark.parametrize(
    ("prefix", "size", "message"),
    [
        *((prefix, 1, "such as 'a/'") for prefix in ("a", "a/b/", "a/*", "a*")),
        ("", 1, "such as 'jobs/'"),
        ("a" * 200 + "/", 1, "limit of 200"),
        *(("a/", size, "is not a size") for size in ("much", -1, None, True)),
        *(("a/", size, "between 1 byte") for size in (0, 2**64)),
    ],
)
def test_invalid_quota_is_explained(admin, prefix, size, message):
    with pytest.raises(ValueError, match=message):
        admin.set_quota(prefix, size)
