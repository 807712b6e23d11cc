"""Upgrades a cluster from the previous release to this one and a future one, during membership changes."""

import asyncio
import re
from pathlib import Path
from typing import Any, Final, NamedTuple

from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.hosts.replica import ROOT, Replica
from jepsen_tests.nemesis.family import FaultContext, FaultFamily, InvariantViolated, Script
from jepsen_tests.nemesis.operator import (
    add,
    remove,
    replace,
    retry_command,
    verify,
    wait_for_exit,
    wait_for_stable_membership,
    wait_until,
)
from jepsen_tests.releases import PREVIOUS
from jepsen_tests.settings import REPLICAS
from raftcoord.protocol.versions import THIS_RELEASE


class Release(NamedTuple):
    """The `LaunchOptions` values that select a release."""

    code: Path
    options: tuple[str, ...] = ()


_LATER_RELEASES: Final = Release(ROOT), Release(ROOT, ("--next-release",))  # the second is simulated


async def _upgrade_through_releases(context: FaultContext) -> str:
    """Install each release in turn, adding, removing and replacing members while versions are mixed."""
    cluster, versions = context.cluster, []
    for release in _LATER_RELEASES:
        await _install((await cluster.leader_first(context.rng))[-1], release)
        new_member = await add(cluster)  # still runs the old release
        cluster.code, cluster.options = release.code, [*release.options]
        await remove(cluster, cluster.replicas[0])
        old = cluster.replicas[0]
        await replace(cluster, old)
        await wait_for_exit(old)
        await asyncio.sleep(context.duration_s)
        await _install(new_member, release)
        for replica in reversed(await cluster.leader_first(context.rng)):
            if replica.launch.code != release.code or replica.launch.options != cluster.options:
                await _install(replica, release)
        await wait_for_stable_membership(cluster)
        versions.append(await _finalize(cluster))
        await verify(cluster)
        await wait_until(lambda: _have_same_members(cluster), "all replicas agree on the membership")
    if versions != [THIS_RELEASE.max_version, THIS_RELEASE.max_version + 1]:
        raise InvariantViolated(f"the cluster version did not follow the releases: {versions}")
    return f"the cluster went through versions {', '.join(map(str, versions))}"


async def _finalize(cluster: Cluster) -> int:
    """Finalize the upgrade, and return the cluster version."""
    text = await retry_command(cluster, "upgrade")
    return int(re.findall(r"at version (\d+)", text)[0])


async def _install(replica: Replica, release: Release) -> None:
    replica.launch.code, replica.launch.options = release.code, [*release.options]
    await replica.stop()
    replica.start()
    await replica.wait_for_leader()


async def _have_same_members(cluster: Cluster) -> bool:
    statuses = await cluster.statuses()
    lists = {tuple(sorted(map(_member, (status, *status["peers"])))) for status in statuses.values()}
    return len(statuses) == len(cluster.replicas) and len(lists) == 1


def _member(status: dict[str, Any]) -> tuple[str, str, str]:
    return status["name"], str(status["id"]), status["standing"]


FAMILY: Final = FaultFamily(
    description="the previous release is upgraded to this one and a future one, during membership changes",
    faults={"one after the other": _upgrade_through_releases},
    seconds=(0.5, 1.0),
    script=Script(replicas=REPLICAS, seconds=60.0),  # clients outlast every upgrade
    initial_release=PREVIOUS,
)
