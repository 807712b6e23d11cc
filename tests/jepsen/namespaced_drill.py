"""Two live runs against three authenticated replicas, each in its own network namespace.

`test_live.py` runs this as `python -m tests.jepsen.namespaced_drill DIRECTORY`, because entering the
namespaces replaces the process.
"""

import asyncio
import shutil
import sys
from pathlib import Path

from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.hosts.network import Network, enter_namespaces, links
from jepsen_tests.hosts.replica import ROOT
from jepsen_tests.releases import PREVIOUS, unpack
from raftcoord import Admin, __version__
from raftcoord.local.lifeline import Lifeline
from tests.jepsen.live_process import LiveProcess


def partition_and_upgrade(cluster: Cluster, network: Network, live: LiveProcess) -> None:
    live.wait_for_successes(5)
    while (leader := asyncio.run(cluster.leader())) is None:
        asyncio.run(cluster.heal())
    names = [replica.name for replica in cluster.replicas]
    network.drop(dict.fromkeys([*links([leader.name], names), *links(names, [leader.name])], 100))
    live.wait_for("leader change")
    live.wait_for(f"disconnection: {leader.name}")
    live.wait_for_successes(10)
    network.drop({})
    # If the old leader stopped before the next poll, its partition would count as a part of its restart.
    for replica in sorted(cluster.replicas, key=lambda replica: replica is leader):
        asyncio.run(replica.stop())
        replica.launch.code = ROOT
        replica.start()
        live.wait_for(f"restart: {replica.name}, from release {PREVIOUS} to {__version__}")
    for f in ("add", "cas", "read", "write"):  # a function that never succeeded makes a run UNKNOWN
        live.wait_for_successes(1, f)
    live.press_ctrl_c()
    results = live.results()
    assert results["verdict"] == "VALID", live.output
    assert {"leader change", "restart", "disconnection"} <= {one["name"] for one in results["faults"]}


def roll_back_all_disks(cluster: Cluster, live: LiveProcess) -> None:
    live.wait_for_successes(5)
    for replica in cluster.replicas:
        replica.pause()
    for replica in cluster.replicas:
        shutil.copytree(replica.data, replica.data.with_suffix(".old"))
    for replica in cluster.replicas:
        replica.resume()
    live.wait_for_successes(12, "add")  # more than the ten workers had in flight
    for replica in cluster.replicas:
        replica.kill()
    live.wait_for("disconnection: all replicas")
    live.press_ctrl_c()
    for replica in cluster.replicas:
        shutil.rmtree(replica.data)
        replica.data.with_suffix(".old").rename(replica.data)
        replica.start()
    assert live.results()["verdict"] == "INVALID", live.output
    assert "INVALID: A write acknowledged at" in live.output, live.output


def main(directory: Path) -> None:
    assert enter_namespaces()
    lifeline = Lifeline(None)
    network = Network(directory, lifeline)
    cluster = Cluster(3, network, directory, directory, lifeline, code=unpack(PREVIOUS, directory))
    try:
        asyncio.run(cluster.heal())
        cluster.issue_tokens([])
        assert {status["access"] for status in asyncio.run(cluster.statuses()).values()} == {"closed"}
        token = Admin(cluster.address).add_token("drill", write=["jepsen/"])
        with LiveProcess(directory / "valid", address=cluster.address, token=token) as live:
            partition_and_upgrade(cluster, network, live)
        with LiveProcess(directory / "invalid", address=cluster.address, token=token) as live:
            roll_back_all_disks(cluster, live)
    finally:
        cluster.close()
        lifeline.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
