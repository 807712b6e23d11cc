"""The operator faults on a real cluster. Each fault asserts the behavior that the manual describes."""

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from jepsen_tests.clients.pool import ClientPool
from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.hosts.corruption import Target, log_end, lose_tail_and_synced
from jepsen_tests.hosts.replica import ROOT
from jepsen_tests.nemesis import FAMILIES
from jepsen_tests.nemesis.family import FaultContext, InvariantViolated, NoEffect
from jepsen_tests.nemesis.healing import corruption_fault, crash_all
from jepsen_tests.nemesis.operator import verify
from jepsen_tests.releases import PREVIOUS, is_in_git_history, unpack
from jepsen_tests.settings import Settings
from jepsen_tests.snapshots import compare_states
from raftcoord import aio
from raftcoord.admin.admin import Admin, Comparison
from raftcoord.local.lifeline import Lifeline
from raftcoord.protocol.versions import THIS_RELEASE

pytestmark = pytest.mark.slow


async def carry_out(
    directory: Path, *faults: tuple[str, str], variant: str = "", code: Path = ROOT
) -> list[str]:
    """Start a cluster, inject `faults` without client load, and compare the replicas' states."""
    lifeline = Lifeline(None)
    options = ["--variant", variant] if variant else []
    cluster = Cluster(3, None, directory, directory, lifeline, options=options, code=code)
    crowd = ClientPool(Settings(workload="register"), None, cluster, directory, directory, lifeline)
    scene = FaultContext(cluster, crowd, Random(1), duration_s=0)
    try:
        await cluster.heal()
        if code != ROOT:  # a later release would bootstrap an unused cluster at its own version
            async with aio.Client([replica.address for replica in cluster.replicas]) as client:
                await aio.Variable("used", client=client).set(True)
        texts = [await FAMILIES[family].faults[fault](scene) for family, fault in faults]
        await verify(cluster)
        await cluster.heal()
        index = min(status["applied_index"] for status in (await cluster.statuses()).values())
        cluster.close()
        assert not compare_states({one.name: one.data for one in cluster.replicas}, index)
        return texts
    finally:
        cluster.close()
        lifeline.close()


@pytest.mark.skipif(not is_in_git_history(PREVIOUS), reason="needs the full Git history")
def test_cluster_survives_upgrade_from_previous_release_and_disk_rollback(tmp_path: Path) -> None:
    # The first fault also replaces members.
    faults = ("releases", "one after the other"), ("folders", "older copy")
    versions, directory = asyncio.run(carry_out(tmp_path, *faults, code=unpack(PREVIOUS, tmp_path)))
    current = THIS_RELEASE.max_version
    assert versions.endswith(f"versions {current}, {current + 1}")
    assert "was rolled back, and rejoined" in directory


def test_replica_rejoins_after_log_segment_is_zeroed(tmp_path: Path) -> None:
    [text] = asyncio.run(carry_out(tmp_path, ("damage", "zeroed segment")))
    assert "rejoined after the segments from" in text


def test_jepsen_detects_acknowledged_write_lost_with_the_log_tail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_all_recent_writes(target: Target) -> str:
        return lose_tail_and_synced(replace(target, aged_end=log_end(target.earlier)))

    monkeypatch.setitem(
        FAMILIES["damage"].faults, "lost tail", corruption_fault([lose_all_recent_writes], crash_all)
    )
    monkeypatch.setattr("jepsen_tests.nemesis.healing.ELECTION_S", 60)  # the wait ends with the election
    with pytest.raises(InvariantViolated, match="an acknowledged write was lost"):
        asyncio.run(carry_out(tmp_path, ("damage", "lost tail"), variant="missing_mark_skips_the_check"))


def test_jepsen_detects_premature_cluster_version_bump(tmp_path: Path) -> None:
    fault, variant = ("upgrades", "side by side"), "version_raised_without_full_support"
    with pytest.raises(InvariantViolated, match="although two replicas run the old release"):
        asyncio.run(carry_out(tmp_path, fault, variant=variant))


@pytest.mark.parametrize(
    ("found", "error"),
    [
        (Comparison(True, ("n1", "n2", "n3"), (), ()), None),
        (Comparison(True, ("n1", "n2"), ("n3",), ()), InvariantViolated),
        (Comparison(True, ("n1", "n2"), (), ("n3",)), NoEffect),
        (Comparison(False, ("n1",), (), ("n2", "n3")), NoEffect),
    ],
)
def test_jepsen_fails_when_verify_reports_replica_divergence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, found: Comparison, error: type[Exception] | None
) -> None:
    monkeypatch.setattr(Admin, "verify", lambda admin: found)
    monkeypatch.setattr("jepsen_tests.nemesis.operator.TIMEOUT_S", 0.3)
    lifeline = Lifeline(None)
    cluster = Cluster(1, None, tmp_path, tmp_path, lifeline)
    with pytest.raises(error) if error else contextlib.nullcontext():
        asyncio.run(verify(cluster))
    cluster.close()
    lifeline.close()
