"""One nemesis looks for the leader while another nemesis changes the membership."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from jepsen_tests.hosts.cluster import Cluster


@pytest.mark.parametrize("after", [["n2"], ["n1", "n2", "n3"], ["n2", "n3"]])
def test_leader_is_found_while_members_change(after):
    def replica(name):
        async def status():
            cluster.replicas[:] = [replicas[each] for each in after]
            return {"role": "leader" if name == "n2" else "follower", "ready": True, "term": 1}

        return SimpleNamespace(name=name, status=status)

    replicas = {name: replica(name) for name in ("n1", "n2", "n3")}
    cluster = object.__new__(Cluster)
    cluster.replicas = [replicas["n1"], replicas["n2"]]
    names = [each.name for each in asyncio.run(cluster.leader_first(Random(1)))]
    assert (names[0], sorted(names)) == ("n2", after)
