"""The plugin sends no bytecode, which would crash a Dask process of another Python version."""

import types

import cloudpickle
import dask.config

from raftcoord.dask import RaftcoordPlugin
from tests.dask.dask_world import dask_client


def test_registration_with_a_strict_scheduler_pickles_no_code(raftcoord_cluster, monkeypatch):
    sent, table = [], cloudpickle.Pickler.dispatch_table
    reduce = table[types.CodeType]
    monkeypatch.setitem(table, types.CodeType, lambda code: sent.append(code.co_name) or reduce(code))
    with dask.config.set({"raftcoord.strict": True}), dask_client() as client:
        client.register_plugin(RaftcoordPlugin(raftcoord_cluster, redirect=True))
        client.run_on_scheduler(lambda: None)  # shows that bytecode is noticed
        assert sent == ["<lambda>"]
        for plugins in (client.cluster.scheduler.nanny_plugins, client.cluster.scheduler.worker_plugins):
            assert b"raftcoord." not in plugins["raftcoord-host"]  # PipInstall may have yet to install it
