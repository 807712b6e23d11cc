"""`raftcoord upgrade` names the queues that drop a job after its last delivery, and waits for a decision."""

import shlex
import subprocess
import sys

import pytest

from jepsen_tests.releases import is_in_git_history, unpack
from raftcoord import Admin, Client, LocalCluster, Queue
from raftcoord.cli.app import run
from raftcoord.protocol.errors import RequestImpossible

pytestmark = pytest.mark.slow

VERSION_9_RELEASE = "0.16.0"
STORE = """
import sys
from raftcoord import Client, LocalCluster, Queue

with LocalCluster(1, sys.argv[1]) as cluster, Client(cluster), Client(cluster, namespace="shop") as shop:
    Queue("jobs", deliveries_max=1, client=Client(cluster)).put("job")
    Queue("mail", deliveries_max=1, client=shop).put("mail")
    Queue("safe", deliveries_max=1, dead_letter="failed", client=shop).put("safe")
    Queue("plain", client=shop).put("plain")
"""


@pytest.fixture
def cluster(tmp_path):
    if not is_in_git_history(VERSION_9_RELEASE):
        pytest.skip(f"the git history of this checkout does not include release {VERSION_9_RELEASE}")
    (tmp_path / "code").mkdir()
    code = unpack(VERSION_9_RELEASE, tmp_path / "code")
    subprocess.run([sys.executable, "-c", STORE, tmp_path / "data"], cwd=code, check=True, timeout=120)
    with LocalCluster(1, tmp_path / "data") as cluster:
        yield cluster


@pytest.mark.parametrize("option", ["--address", "--config"])
def test_printed_commands_keep_the_jobs_and_unblock_the_upgrade(cluster, capsys, tmp_path, option):
    config = tmp_path / "raftcoord.toml"
    config.write_text(
        f'name = "r1"\ndata_dir = "data"\nlisten = "{cluster.address}"\npeers = "r1=127.0.0.1:1"'
    )
    upgrade = ["upgrade", option, cluster.address if option == "--address" else str(config)]
    with pytest.raises(RequestImpossible, match=r"'jobs' and 1 more.*force=True"):
        Admin(cluster.address).upgrade(check=True)
    assert run(upgrade) == 1
    lines = capsys.readouterr().out.splitlines()
    assert [line.split(" drops")[0] for line in lines] == ["Queue 'jobs'", "Queue ('shop', 'mail')"]
    for line in lines:
        assert run(shlex.split(line.partition("To keep them: raftcoord ")[2])) == 0
    assert run(upgrade) == 0
    assert capsys.readouterr().out.startswith("The cluster is now at version")
    for namespace, name, value in [(False, "jobs", "job"), ("shop", "mail", "mail")]:
        with Client(cluster, namespace=namespace):
            Queue(name).claim().nack()
            assert Queue(f"{name}-dead").get(timeout=10) == value


def test_forced_upgrade_still_names_the_queues(cluster, capsys):
    assert run(["--address", cluster.address, "upgrade", "--force"]) == 0
    output = capsys.readouterr().out
    assert (output.count("drops its failed jobs"), "The cluster is now at version" in output) == (2, True)
