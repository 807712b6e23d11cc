"""Synchronous prefetching workers lose no item when they are killed or partitioned."""

import time

import pytest

from raftcoord import Client, Queue

pytestmark = pytest.mark.slow


@pytest.mark.raftcoord_seeds(2)
def test_prefetching_workers_finish_every_item(raftcoord_chaos):
    def worker():
        with Client(session_ttl="2s"):
            for claim in Queue("jobs").claims(prefetch=5):
                with claim:
                    time.sleep(0.4 * (claim.value % 2))
                    done.add(claim.value)

    done, jobs = set(), Queue("jobs", time_limit="1s")
    jobs.put_many(range(12))
    raftcoord_chaos.run(worker, worker, until=lambda: not jobs.unfinished(), kinds=["kill", "partition"])
    assert done == set(range(12))
