"""Dask's `Pub` publishes in the background, but loses no message silently."""

import pytest

import raftcoord
from raftcoord.dask import Pub, outbox
from tests.dask.dask_world import lose_session
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def test_closing_the_client_publishes_the_buffered_messages():
    with raftcoord.LocalCluster(1) as cluster:
        with raftcoord.Client(cluster.address):
            pub = Pub("results", address=cluster.address)
            for number in range(5000):
                pub.put(number)
        with raftcoord.Client(cluster.address):
            sub = raftcoord.Sub("results", from_offset="start")
            assert [sub.get(timeout=0) for _ in range(5000)] == list(range(5000))
            pub.flush()


def test_each_loss_raises_once_from_flush_or_the_next_put(caplog):
    def lose_a_message(count):
        pub.put("before"), pub.flush(60)
        cluster.pause(0)
        pub.put("lost")
        assert eventually(lambda: not pub._outbox._blobs)  # it is in flight
        lose_session(client)
        assert eventually(lambda: caplog.text.count("messages_lost") == count)
        cluster.resume(0)

    with raftcoord.LocalCluster(1) as cluster, raftcoord.Client(cluster.address) as client:
        pub = Pub("results", address=cluster.address)
        for count, call in enumerate((lambda: pub.flush(60), lambda: pub.put("next")), 1):
            lose_a_message(count)
            Pub("results", address=cluster.address).flush(60)  # a later publisher has lost nothing
            with pytest.raises(raftcoord.RaftcoordError, match="may not have been published"):
                call()
            call()


def test_closing_the_client_in_an_outage_gives_up_and_the_publisher_raises(monkeypatch):
    monkeypatch.setattr(outbox, "FLUSH_AT_EXIT_S", 0.1)
    with raftcoord.LocalCluster(1) as cluster:
        with raftcoord.Client(cluster.address):
            pub = Pub("results", address=cluster.address)
            cluster.kill(0)
            pub.put(1)
        with pytest.raises(raftcoord.RaftcoordError, match="may not have been published"):
            pub.flush()
