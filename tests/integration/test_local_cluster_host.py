"""`host` turns authentication on. `tests/dask/test_dask_remote.py` uses a host beyond loopback."""

import pytest

from raftcoord import Admin, AuthenticationFailed, Client, LocalCluster, Variable
from raftcoord.admin.observer import ReplicaConnection, RequestRefused, fetch_status
from tests.integration.processes import started

pytestmark = pytest.mark.slow

HOST = "127.0.0.1"


def count_visit(address, token):
    with pytest.raises(AuthenticationFailed), Client(address, token=""):
        pass
    with Client(address, token=token):
        return Variable("visits").add(1)


def test_stored_cluster_gets_token_and_keeps_it_until_it_is_removed(tmp_path):
    with LocalCluster(1, tmp_path) as cluster:
        assert cluster.token is None
    with LocalCluster(1, tmp_path, host=HOST) as cluster:
        token = cluster.token
        assert count_visit(cluster.address, token) == 1
        Admin(cluster.address, secret=cluster.secret).access("observe")
    assert (tmp_path / "local-cluster.token").stat().st_mode & 0o077 == 0
    with LocalCluster(1, tmp_path, host=HOST) as cluster:
        assert count_visit(cluster.address, token) == 2
    with LocalCluster(1, tmp_path) as cluster:
        assert cluster.token == token
        assert Admin(cluster.address, secret=cluster.secret).remove_token("local-cluster")
    with LocalCluster(1, tmp_path, host=HOST) as cluster:
        assert cluster.token != token
        assert count_visit(cluster.address, cluster.token) == 3


def test_formerly_open_replicas_require_token_before_they_have_a_leader(tmp_path):
    with LocalCluster(2, tmp_path) as cluster:
        Admin(cluster.address, secret=cluster.secret).access("observe")
        for address in cluster.addresses:
            with ReplicaConnection(address, 10) as connection:
                connection.ask("snapshot", timeout_s=10)
    with LocalCluster(2, tmp_path, host=HOST) as cluster:
        for index, address in enumerate(cluster.addresses):
            cluster.kill(0)
            cluster.kill(1)
            cluster.restart(index)  # without a quorum, it stays in the state that it starts with
            with pytest.raises(RequestRefused, match="a token is required"):
                fetch_status(address, 10)


def test_up_with_host_prints_token():
    with started("up", "--replicas=1", "--port=0", f"--host={HOST}") as up:
        up.stdout.readline()
        exported = dict(up.stdout.readline().split()[1].split("=") for _ in range(2))
        assert count_visit(exported["RAFTCOORD_ADDRESS"], exported["RAFTCOORD_TOKEN"]) == 1


@pytest.mark.parametrize("host", ["", "0.0.0.0", "::", "[::]"])
def test_wildcard_host_is_rejected(host, monkeypatch):
    monkeypatch.delattr(LocalCluster, "_start")  # never listen there, even if the check is broken
    with pytest.raises(ValueError, match="wildcard"):
        LocalCluster(1, host=host)


@pytest.mark.parametrize(("host", "is_warned"), [("2130706433", True), (HOST, False), ("localhost", False)])
def test_name_that_resolves_to_loopback_warns(host, is_warned, caplog):
    """The resolver maps this number to 127.0.0.1 without a lookup, as /etc/hosts can map a host name."""
    with LocalCluster(1, host=host):
        assert ("host_is_loopback" in caplog.text) == is_warned
