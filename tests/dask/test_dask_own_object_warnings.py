"""With `redirect=True`, a client is warned once about each of Dask's own objects that is in use."""

import pytest
from distributed import Client, Variable

from raftcoord.dask import RaftcoordPlugin
from tests.dask.dask_world import collect_warnings, start_dask
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def test_repeated_use_of_dasks_own_object_warns_once(raftcoord_cluster):
    with (
        start_dask(1, processes=False, protocol="tcp", host="127.0.0.1") as cluster,
        Client(cluster) as client,
    ):
        warned, busy, last = collect_warnings(client), Variable("busy"), Variable("last")
        assert busy.client is last.client is client  # binds them to the scheduler
        client.register_plugin(RaftcoordPlugin(raftcoord_cluster, redirect=True))
        for variable in (busy, busy, busy, last):
            variable.set(1)
        assert eventually(lambda: any("'last'" in warning for warning in warned))
        assert sum("'busy'" in warning for warning in warned) == 1
