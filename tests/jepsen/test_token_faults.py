"""The token faults, when they overlap with another fault."""

import asyncio
import random
import time
from types import SimpleNamespace

import pytest

from jepsen_tests.hosts.cluster import READY_WAIT_S
from jepsen_tests.nemesis import tokens
from raftcoord import Admin, LocalCluster

pytestmark = pytest.mark.slow


def test_fault_that_ends_during_an_outage_leaves_no_lasting_session(monkeypatch: pytest.MonkeyPatch) -> None:
    """A run waits until all sessions have ended, and is INVALID if one remains."""
    admin_call, calls = tokens._retry_admin_call, []

    async def kill_after_last_call(cluster, make):
        calls.append(await admin_call(cluster, make))
        if len(calls) == 3:  # add, revoke, remove: only closing the clients is left
            cluster.kill(0)
        return calls[-1]

    monkeypatch.setattr(tokens, "_retry_admin_call", kill_after_last_call)
    with LocalCluster(1) as cluster:
        token = Admin(cluster.address, secret=cluster.secret).add_token("tests", write=["*"], admin=True)
        monkeypatch.setenv("RAFTCOORD_TOKEN", token)
        asyncio.run(
            tokens.FAMILY.faults["of a holder"](SimpleNamespace(cluster=cluster, rng=random.Random(0)))
        )
        cluster.restart(0)
        assert len(calls) == 3
        deadline = time.monotonic() + READY_WAIT_S
        while cluster.status(0)["sessions"]:
            assert time.monotonic() < deadline, "the session did not expire"
            time.sleep(0.2)
