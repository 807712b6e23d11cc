"""Runs `dask.array.store` and xarray's `to_netcdf` on workers in other network namespaces.

    python -m tests.dask.remote_libraries DIRECTORY

Neither call is given a lock. During each, the raftcoord leader and the lock holder are killed.
"""

import contextlib
import os
import sys
import time
from pathlib import Path

import dask.array
import distributed
import numpy as np
import pytest
import xarray

import raftcoord
from jepsen_tests.hosts.network import Network, enter_namespaces
from raftcoord.dask import Lock, RaftcoordPlugin
from raftcoord.local.lifeline import Lifeline
from tests.dask.dask_world import collect_warnings
from tests.support.waiting import eventually

BRIDGE = "10.77.0.254"  # this process's address in `Network`
DATA = np.arange(1.0, 241.0).reshape(24, 10)
WITHIN_S = 120


class RewrittenFile:
    """A target that loses blocks unless its writers exclude each other."""

    def __init__(self, path):
        self.path = path
        np.save(path, np.zeros_like(DATA))

    def __setitem__(self, index, block):
        content, draft = np.load(self.path), self.path.with_stem(str(os.getpid()))
        content[index] = block
        time.sleep(0.05)
        np.save(draft, content)
        draft.replace(self.path)


class StallingHolder(distributed.WorkerPlugin):
    """Stalls the next task that gets a lock once the file `armed` exists. Its kill then tears no write."""

    def __init__(self, directory):
        self.directory = directory

    def setup(self, worker):
        acquire = Lock.acquire

        def acquire_and_stall(lock, *arguments, **options):
            is_granted = acquire(lock, *arguments, **options)
            if is_granted:
                with contextlib.suppress(FileNotFoundError):
                    (self.directory / "armed").rename(self.directory / f"holder-{os.getpid()}")
                    time.sleep(WITHIN_S)
            return is_granted

        Lock.acquire = acquire_and_stall


def start_worker(host, scheduler, lifeline):
    command = [sys.executable, "-m", "distributed.cli.dask_worker", scheduler, f"--host={host.address}"]
    return lifeline.start(host.wrap_command([*command, "--nthreads=1", "--no-nanny", "--no-dashboard"]))


def compute_through_kills(job, client, store, workers, directory):
    def holder():
        return next((each for each in workers if (directory / f"holder-{each.pid}").exists()), None)

    (directory / "armed").touch()
    future = client.compute(job)
    assert eventually(holder), future
    store.kill(store.leader())
    victim = holder()
    victim.kill()
    victim.wait()
    workers.remove(victim)
    future.result(WITHIN_S)
    store.heal()


def main(directory):
    with (
        contextlib.closing(Lifeline(None)) as lifeline,
        contextlib.ExitStack() as stack,
    ):
        network = Network(directory, lifeline)
        store = stack.enter_context(raftcoord.LocalCluster(host=BRIDGE))
        cluster = stack.enter_context(
            distributed.LocalCluster(n_workers=0, host=BRIDGE, dashboard_address=f"{BRIDGE}:0")
        )
        client = stack.enter_context(distributed.Client(cluster))
        warned = collect_warnings(client)
        client.register_plugin(RaftcoordPlugin(store, session_ttl="5s", redirect=True))
        client.register_plugin(StallingHolder(directory))
        hosts = [network.host(f"node{number}", number) for number in range(1, 5)]
        workers = [start_worker(host, cluster.scheduler_address, lifeline) for host in hosts]
        client.wait_for_workers(len(workers), WITHIN_S)
        array = dask.array.from_array(DATA, chunks=(2, 10))

        target = RewrittenFile(directory / "stored.npy")
        compute_through_kills(
            dask.array.store(array, target, compute=False), client, store, workers, directory
        )
        np.testing.assert_array_equal(np.load(target.path), DATA)

        dataset, path = xarray.Dataset({"height": (("x", "y"), array)}), directory / "stored.nc"
        job = dataset.to_netcdf(path, engine="h5netcdf", compute=False)
        compute_through_kills(job, client, store, workers, directory)
        np.testing.assert_array_equal(xarray.load_dataset(path, engine="h5netcdf")["height"], DATA)

        assert not warned, warned
        assert not cluster.scheduler.extensions["semaphores"].max_leases
        with pytest.raises(raftcoord.AuthenticationFailed), raftcoord.Client(store.address):
            pass


if __name__ == "__main__":
    if not enter_namespaces():
        sys.exit("needs network namespaces")
    main(Path(sys.argv[1]))
