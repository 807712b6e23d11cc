"""The output of `raftcoord top`."""

import json
import re
import threading
import time
from typing import Any

import pytest

from raftcoord import Client, Lock, Queue
from raftcoord.local.local_cluster import LocalCluster
from tests.integration.processes import Run
from tests.support.origins import located
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def test_cli_top_shows_lock_holders_and_waiters(cli: Run, cluster: LocalCluster, client: Client) -> None:
    lock = Lock("a\x1b[2J", client=client)
    lock.acquire()
    Queue("jobs", client=client).put_many([1, 2])
    with Client(cluster.address, name="next [red]", set_as_default=False) as other:
        waiting = threading.Thread(target=Lock("a\x1b[2J", client=other).acquire)
        waiting.start()
        while not lock.waiters():
            time.sleep(0.01)
        shown = cli("top")
        asked = cli("top", "--json")
        lock.release()
        waiting.join()
    verdict, head, *_, first, second = shown.out.splitlines()  # busy clients may be listed in between
    assert verdict.startswith("HEALTHY: ")
    assert "replicas: 1 of 1" in head
    assert re.sub(r"\d+ s", "… s", " ".join(first.split())) == (
        f'"a\\u001b[2J" lock {located("tester")} … s 1 for … s {located("next [red]")}'
    )
    assert second.split() == ["jobs", "queue", "2"]
    seen = json.loads(asked.out)
    assert [(one["name"], one["kind"]) for one in seen["objects"]] == [
        ("a\x1b[2J", "lock"),
        ("jobs", "queue"),
    ]
    assert (seen["problems"], seen["is_whole"], seen["refusal"]) == ([], True, None)


def test_cli_huge_duration_is_a_usage_error(cli: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    assert cli("top", "--every", "1e308").code == 0  # without a terminal, the interval is unused
    monkeypatch.setenv("FORCE_COLOR", "1")  # rich then takes the output for a terminal
    for command in ("top --every", "variable set v 1 --ttl", "queue put q 1 --delay"):
        refused = cli(*command.split(), "1e308")
        assert refused.code == 2
        assert re.search(r"must be at most \d+ s, not 1e\+308", refused.err)
        overflowing = cli(*command.split(), "1e308h")
        assert overflowing.code == 2
        assert "'1e308h' is too long; use a duration of up to 10 years" in overflowing.err


def test_cli_top_exits_3_if_no_replica_is_reachable(raftcoord: Run, refused_address: str) -> None:
    shown = raftcoord("top", address=refused_address)
    assert shown.code == 3
    assert "Cannot tell whether there is a leader: 0 of 1 replica is reachable" in shown.out


def test_cli_top_shows_stale_state_without_quorum(raftcoord: Run) -> None:
    with LocalCluster() as cluster, Client(cluster.address, name="holder", set_as_default=False) as client:
        Lock("report", client=client).acquire()
        assert eventually(lambda: len({one["applied_index"] for one in cluster.statuses().values()}) == 1)
        for replica in (0, 1):
            cluster.kill(replica)
        seen: dict[str, Any] = {}

        def is_leaderless() -> bool:
            """Return whether the last replica, possibly the old leader, has noticed that there is no
            leader.
            """
            seen.update(json.loads(raftcoord("top", "--json", address=cluster.address).out))
            return seen["age_s"] is not None and seen["age_s"] >= 0.5

        assert eventually(is_leaderless), seen
        assert [(one["name"], one["holders"][0]["client"]) for one in seen["objects"]] == [
            ("report", "holder")
        ]
        assert seen["problems"][0]["is_urgent"]
