"""Under Dask, an object raises if it could mean two clusters or two namespaces."""

import asyncio

import dask.config
import pytest
from distributed import Client

import raftcoord
from raftcoord import aio
from raftcoord.dask import Lock, RaftcoordPlugin
from raftcoord.dask.shared_clients import shared_clients
from tests.dask.conftest import SESSION_TTL
from tests.dask.dask_world import start_dask

pytestmark = pytest.mark.slow


def test_dask_object_does_not_ignore_the_namespace_variable(client, name, monkeypatch):
    monkeypatch.setenv("RAFTCOORD_NAMESPACE", "staging")
    with pytest.raises(RuntimeError, match=r"RAFTCOORD_NAMESPACE has .*'staging'.*DASK_RAFTCOORD__NAMESPACE"):
        Lock(name).locked()
    with dask.config.set({"raftcoord.namespace": False}), Lock(name):
        assert client.submit(lambda: Lock(name).locked()).result()


def test_dask_object_does_not_ignore_an_open_clients_namespace(client, raftcoord_cluster, name):
    with raftcoord.Client(raftcoord_cluster, namespace="shop"), pytest.raises(RuntimeError, match="'shop'"):
        Lock(name).locked()


def test_dask_object_does_not_ignore_an_asyncio_clients_cluster(raftcoord_cluster, name, monkeypatch):
    monkeypatch.setenv("RAFTCOORD_ADDRESS", raftcoord_cluster.address)
    monkeypatch.setattr(shared_clients, "_suggested", None)  # by an earlier test's plugin
    monkeypatch.setattr(shared_clients, "_active", ())
    other = aio.Client("127.0.0.1:1")
    try:
        with pytest.raises(RuntimeError, match=r"aio\.Client has no namespace at 127\.0\.0\.1:1\."):
            Lock(name).locked()
        assert not Lock(name, address=raftcoord_cluster.address).locked()
    finally:
        asyncio.run(other.close())


def test_namespace_that_running_workers_lack_raises(client, name):
    error = pytest.raises(RuntimeError, match=r"a running worker has no namespace\. Set raftcoord\.namespace")
    with dask.config.set({"raftcoord.namespace": name}), error:
        Lock("total")


def test_namespace_that_is_set_before_the_workers_start_needs_no_plugin(raftcoord_cluster, name):
    config = {"raftcoord.namespace": name, "raftcoord.addresses": raftcoord_cluster.address}
    with dask.config.set(config), start_dask(processes=True) as cluster, Client(cluster) as client:
        assert not client.submit(lambda: Lock("total").locked(), pure=False).result()
        with Lock("total"):
            assert client.submit(lambda: Lock("total").locked()).result()


def test_plain_object_does_not_ignore_the_plugins_namespace(client, raftcoord_cluster, name):
    client.register_plugin(RaftcoordPlugin(raftcoord_cluster, SESSION_TTL, namespace=name))
    try:
        for create in lambda: raftcoord.RLock("sum"), lambda: client.submit(raftcoord.RLock, "sum").result():
            with pytest.raises(RuntimeError, match=f"Dask plugin has the namespace '{name}'. Pass client="):
                create()
        with raftcoord.Client(raftcoord_cluster, namespace=name), Lock("sum"):
            assert raftcoord.RLock("sum").locked()
            assert client.submit(lambda lock: lock.client.namespace, raftcoord.RLock("sum")).result() == name
    finally:
        client.register_plugin(RaftcoordPlugin(raftcoord_cluster, SESSION_TTL))


def test_plain_object_stays_out_of_a_temporary_namespace(raftcoord_cluster):
    # Not on the shared workers, where the object would keep a client with the redirection's TTL open.
    with start_dask(processes=True) as cluster, Client(cluster) as client:
        client.register_plugin(RaftcoordPlugin(raftcoord_cluster, redirect=True))
        assert client.submit(lambda: raftcoord.Variable("result").client.namespace).result() is None
