"""The README's setup: the imported classes and `RAFTCOORD_ADDRESS`, with no plugin."""

import dask.config
import distributed
import pytest

import raftcoord
from raftcoord.dask import Lock, Queue, RaftcoordPlugin, Variable, settings
from tests.dask.dask_world import dask_client
from tests.dask.differential_runs import without_plugin
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

LEASE = "distributed.scheduler.locks.lease-timeout"


@pytest.fixture(autouse=True)
def _warn_again():
    settings.warn_once.cache_clear()


def test_waiting_tasks_of_a_closed_worker_take_no_items(raftcoord_cluster, name):
    with (
        raftcoord.Client(raftcoord_cluster.address, set_as_default=False) as observer,
        without_plugin(raftcoord_cluster) as client,
    ):
        tasks, worker = client.map(lambda _: Queue(name).get(), range(3)), client.cluster.workers[0]
        assert eventually(
            lambda: [info.waiting for info in observer.names() if info.name == name] == [len(tasks)]
        )
        client.sync(worker.close, timeout=0.1)
        for number in range(5):
            Queue(name).put(number)
        assert eventually(lambda: not worker.active_threads)
        assert sorted(Queue(name).get(60, batch=5)) == [*range(5)]


@pytest.mark.parametrize(
    ("config", "warnings"),
    [({}, 0), ({LEASE: "2m"}, 1), ({LEASE: "2m", "raftcoord.session-ttl": "10s"}, 0), ({LEASE: "soon"}, 0)],
)
def test_ignored_lease_timeout_is_reported_once(raftcoord_cluster, config, warnings, caplog):
    with without_plugin(raftcoord_cluster, workers=0), dask.config.set(config), Lock(), Lock():
        assert caplog.text.count("Set raftcoord.session-ttl") == warnings


@pytest.mark.parametrize("has_namespace", [False, True])
def test_temporary_imported_objects_are_reported_once(raftcoord_cluster, name, has_namespace, caplog):
    plugin = RaftcoordPlugin(raftcoord_cluster, namespace=name if has_namespace else None, redirect=True)
    with dask_client(plugin, workers=0):
        distributed.Variable("redirected").set(1)
        assert "dask_namespace_temporary" not in caplog.text
        Variable("x").set(1), Queue("x").qsize()
    assert caplog.text.count("pass namespace=") == (not has_namespace)


def test_worker_without_an_address_names_the_variable(raftcoord_cluster):
    with without_plugin(raftcoord_cluster) as client, pytest.MonkeyPatch.context() as patch:
        patch.delenv("RAFTCOORD_ADDRESS")
        with pytest.raises(RuntimeError, match="RAFTCOORD_ADDRESS"):
            client.submit(lambda: Variable().set(1)).result()
