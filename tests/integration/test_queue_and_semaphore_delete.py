"""Only `delete` deletes a queue or a semaphore, so the habit of closing a handle destroys nothing."""

import contextlib

import pytest

import raftcoord


class Jobs(raftcoord.Queue):
    pass


@pytest.fixture(scope="module")
def client():
    with raftcoord.LocalCluster(1) as cluster, raftcoord.Client(cluster) as client:
        yield client


@pytest.mark.parametrize("kind", [raftcoord.Queue, Jobs])
def test_closing_a_queue_raises_and_keeps_its_jobs(client, kind):
    with (
        pytest.raises(AttributeError, match=r"`delete\(\)`"),
        contextlib.closing(kind(client=client)) as jobs,
    ):
        jobs.put_many(range(100))
    assert jobs.qsize() == 100
    jobs.delete()
    assert jobs.qsize() == 0


def test_closing_a_semaphore_raises_and_keeps_its_leases(client):
    printer = raftcoord.Semaphore(2, client=client)
    with printer:
        with pytest.raises(AttributeError, match=r"`delete\(\)`"):
            printer.close()
        assert printer.get_value() == 1
    printer.delete()
    with pytest.raises(raftcoord.SemaphoreClosed):
        printer.acquire()
