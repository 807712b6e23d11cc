"""Random forks never splice two histories, and random healthy histories never look like a fork."""

import random

import pytest

from raftcoord.backup.log_conflicts import count_dropped_commands, is_comparable
from raftcoord.backup.offline_reader import read_data_directory
from raftcoord.backup.recover import compare_replicas
from tests.support.hypothesis_profiles import examples
from tests.support.manual_cluster_fixtures import world
from tests.support.manual_world import World, lost
from tests.support.random_histories import (
    LOST,
    NEW,
    HealthyHistory,
    fork_at_random,
    release_elections,
    serving_leader,
)

SEEDS = range(examples(100))
SPLICING_SEEDS = (2, 10)  # if terms are reused


def assert_recover_warns(cluster: World) -> None:
    """`recover` reports a conflict, or says of the other history that it is left out or not comparable."""
    comparison = compare_replicas(tuple(read_data_directory(cluster[name].disk, "/data") for name in "ABC"))
    chosen = comparison.most_up_to_date
    others = [each for each in comparison.replicas if (each.id == "C") != (chosen.id == "C")]
    if comparison.conflicts:
        assert comparison.verdict.startswith("The logs conflict")
    else:
        assert all(count_dropped_commands(chosen, each) or not is_comparable(chosen, each) for each in others)
        assert "unless a directory is outdated or was ever rolled back" in comparison.verdict


def spliced_replicas(cluster: World, rng: random.Random) -> list[str]:
    """Reconnect C. Return the replicas that apply both histories, or follow the leader in another state."""
    cluster.join()
    release_elections(cluster, rng)
    serving_leader(cluster, 8)
    leader = serving_leader(cluster, 4)  # None if the fork has stopped a quorum

    def is_spliced(name: str) -> bool:
        replica = cluster[name]
        if {LOST, NEW} <= {value.split()[0] for value in replica.applied}:
            return True
        return leader is not None and not replica.user.failures and replica.applied != cluster[leader].applied

    return list(filter(is_spliced, cluster.names))


def trailing_log_bytes(rng: random.Random) -> int:
    return rng.choice([0, 1000, 3000, 1 << 20])


@pytest.mark.parametrize("seed", sorted({*SEEDS, *SPLICING_SEEDS}))
def test_fork_is_never_spliced_or_recovered_without_a_warning(seed: int) -> None:
    rng = random.Random(seed)
    with world(trailing_log_bytes=trailing_log_bytes(rng)) as cluster:
        fork_at_random(cluster, rng)
        assert_recover_warns(cluster)
        assert spliced_replicas(cluster, rng) == []


@pytest.mark.parametrize("seed", SPLICING_SEEDS)
@pytest.mark.usefixtures("consecutive_terms")
def test_fork_with_reused_terms_is_spliced(seed: int) -> None:
    rng = random.Random(seed)
    with world(trailing_log_bytes=trailing_log_bytes(rng)) as cluster:
        fork_at_random(cluster, rng)
        assert spliced_replicas(cluster, rng) == ["C"]


@pytest.mark.parametrize("seed", SEEDS)
def test_healthy_history_stops_no_replica_and_needs_no_copy(
    seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    rng = random.Random(seed)
    with world(
        rng.choice(["ABC", "ABC", "ABC", "ABCDE", "AB"]),
        segment_bytes=8192,
        trailing_log_bytes=rng.choice([0, 0, 200, 1000, 3000]),
        snapshot_chunk_bytes=rng.choice([256, 1 << 16]),
    ) as cluster:
        history = HealthyHistory(cluster, rng)
        history.run(70)
        leader = serving_leader(cluster, 30)
        assert leader is not None
        replicas = cluster.replicas.values()
        for _ in range(20):
            if any(each.applied != cluster[leader].applied for each in replicas):
                cluster.settle(0.3)
        assert all((each.applied, each.user.failures) == (cluster[leader].applied, []) for each in replicas)
        assert lost(history.writes, *replicas) == []
        assert "rollback_suspected" not in caplog.text
