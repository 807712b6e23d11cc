"""Verdicts for partial network faults, and the lag of replicas whose statuses are from different moments."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftcoord.admin.observer import ObserveError, RequestRefused
from raftcoord.admin.summary import summarize
from raftcoord.console.catch_up import catch_up_problems
from raftcoord.console.commands import DEFAULT_FORMATTER
from raftcoord.console.health import find_problems, verdict_line
from raftcoord.protocol.errors import Code
from raftcoord.protocol.versions import OLDEST_SERVED_VERSION
from tests.support.autojump_loop import run, until
from tests.support.server_harness import leader_and_followers, serving_three

Statuses = list[dict[str, Any]]


def verdict(leader: Any, *followers: Any) -> str:
    address = followers[-1]["leader_address"]
    summary = summarize({address: leader, **{f"h:{n}": each for n, each in enumerate(followers)}})
    return verdict_line(summary, find_problems(summary, DEFAULT_FORMATTER))


@pytest.fixture(scope="module")
def healthy(tmp_path_factory: pytest.TempPathFactory) -> Statuses:
    """The statuses of a leader and its two followers."""

    async def scenario() -> Statuses:
        async with serving_three(tmp_path_factory.mktemp("cluster")) as servers:
            leader, followers = await leader_and_followers(servers)
            await asyncio.sleep(10)
            return [each.status() for each in (leader, *followers)]

    return run(scenario())


async def test_voter_that_receives_nothing_degrades_cluster_until_link_is_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving_three(tmp_path) as servers:
        leader, [deaf, other] = await leader_and_followers(servers)

        async def verdict_after(seconds: float) -> str:
            await asyncio.sleep(seconds)
            return verdict(leader.status(), deaf.status(), other.status())

        assert (await verdict_after(10)).startswith("HEALTHY")
        for _ in range(2):
            with monkeypatch.context() as patch:
                patch.setattr(deaf._engine, "_receive", lambda peer, message: None)
                await until(lambda: not deaf.status()["ready"])
                assert (await verdict_after(1)).startswith("HEALTHY")
                assert (
                    await verdict_after(6) == f"DEGRADED: {deaf.config.name} receives nothing from the leader"
                )
                assert (
                    deaf.frontend.monitor.out_of_sync_s(deaf.status()["term"] + 1) == 0
                )  # after an election
            assert (await verdict_after(10)).startswith("HEALTHY")


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"out_of_sync_s": 4, "leader": None}, "HEALTHY"),
        ({"out_of_sync_s": 60, "leader": None, "standing": "learner"}, "HEALTHY"),
        ({"out_of_sync_s": 60, "leader": None, "standing": "joining"}, "HEALTHY"),
        ({"out_of_sync_s": 6}, "has been behind the leader for 6 s"),
        ({"out_of_sync_s": 6, "leader": None}, "receives nothing from the leader"),
        ({}, "HEALTHY"),
    ],
)
def test_only_lastingly_unready_voter_counts(
    healthy: Statuses, changes: dict[str, Any], expected: str
) -> None:
    leader, follower, other = healthy
    assert expected in verdict(leader, {**follower, "ready": False, **changes}, other)


@pytest.mark.parametrize(
    ("own_view", "leader_view", "passes"),
    [
        ({}, {}, True),
        ({"ready": False}, {"standing": "learner"}, True),
        ({"ready": False}, {}, False),
        ({"applied_index": 1}, {}, False),
        ({"term": 0}, {}, False),
        ({}, {"match_index": 1}, False),
        ({}, {"connected": False}, False),
        ({}, {"standing": "joining"}, False),
        ({}, {"id": "not-queried"}, False),
    ],
)
def test_wait_healthy_is_stricter_than_verdict(
    healthy: Statuses, own_view: dict[str, Any], leader_view: dict[str, Any], passes: bool
) -> None:
    leader, follower, other = healthy
    peers = [{**peer, **leader_view} if peer["id"] == follower["id"] else peer for peer in leader["peers"]]
    statuses = {**leader, "peers": peers}, {**follower, **own_view}, other
    assert verdict(*statuses).startswith("HEALTHY")
    summary = summarize({each["name"]: each for each in statuses})
    assert (not catch_up_problems(summary, summary["commit_index"])) == passes


@pytest.mark.parametrize("stopped", [0, 1])
def test_stopped_replica_has_not_caught_up(healthy: Statuses, stopped: int) -> None:
    statuses = [{**each, "problem": "disk full"} if n == stopped else each for n, each in enumerate(healthy)]
    summary = summarize({each["name"]: each for each in statuses})
    assert catch_up_problems(summary, summary["commit_index"])


def test_leader_that_only_peers_reach_is_unavailable(healthy: Statuses) -> None:
    leader, *followers = healthy
    expected = f"UNAVAILABLE: The leader {leader['name']} does not respond at {leader['leader_address']}"
    assert verdict(ObserveError("no response"), *followers).startswith(expected)
    assert verdict(RequestRefused(Code.UNAUTHENTICATED, "unknown token"), *followers).startswith("DEGRADED")
    assert verdict(leader, ObserveError("no response"), followers[1]).startswith("DEGRADED")


def test_recover_is_mentioned_only_while_no_quorum_is_known_to_run(healthy: Statuses) -> None:
    def advice(*statuses: Any) -> list[str]:
        summary = summarize({f"h:{n}": each for n, each in enumerate(statuses, 1)})
        return [str(each) for each in find_problems(summary, DEFAULT_FORMATTER) if "recover" in str(each)]

    lost, denied = ObserveError("no response"), RequestRefused(Code.UNAUTHENTICATED, "unknown token")
    leaderless = {"leader": None, "leader_address": None, "ready": False}
    first, second = (
        {**each, **leaderless, "peers": [{**peer, "connected": False} for peer in each["peers"]]}
        for each in healthy[1:]
    )
    [pointer] = advice(first, lost, lost)
    assert "Only if they are permanently lost" in pointer
    assert pointer.endswith("raftcoord recover --help")
    assert not advice(first, second, lost)  # an election is in progress
    assert not advice(first, denied, lost)
    assert not advice(healthy[0], lost, lost)
    assert not advice(lost, lost, lost)  # the addresses may be wrong


@pytest.mark.parametrize(
    ("leader_commit", "match", "commit", "applied", "lag"),
    [
        (50_000, 50_000, 1000, 1000, 0),  # the follower responded first
        (1000, 1000, 50_000, 50_000, 0),  # the leader responded first
        (1000, 700, 700, 700, 300),
        (1000, 1000, 1000, 600, 400),
        (1000, 0, 990, 990, 10),  # a new leader has no acknowledgment yet
    ],
)
def test_lag_ignores_entries_committed_between_two_statuses(
    healthy: Statuses, leader_commit: int, match: int, commit: int, applied: int, lag: int
) -> None:
    leader, follower, _ = healthy
    peers = [{**peer, "match_index": match} for peer in leader["peers"]]
    summary = summarize(
        {
            "h:0": {**leader, "commit_index": leader_commit, "applied_index": leader_commit, "peers": peers},
            "h:1": {**follower, "commit_index": commit, "applied_index": applied},
        }
    )
    assert [row["lag"] for row in summary["replicas"]] == [0, lag]


@pytest.mark.parametrize("version", range(1, OLDEST_SERVED_VERSION + 1))
def test_version_that_clients_refuse_degrades_cluster_and_names_the_remedy(
    healthy: Statuses, version: int
) -> None:
    summary = summarize({f"h:{n}": {**each, "cluster_version": version} for n, each in enumerate(healthy)})
    [problem] = find_problems(summary, DEFAULT_FORMATTER)
    assert problem.command == "raftcoord upgrade"
    expected = "HEALTHY" if version == OLDEST_SERVED_VERSION else "DEGRADED: Clients of this release refuse"
    assert verdict_line(summary, [problem]).startswith(expected)
