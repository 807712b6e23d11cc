"""Compares raftcoord's objects with Dask's own through the life cycle of a real Dask cluster.

Each step runs the same workload on both, side by side on the same workers, and applies one event while tasks
hold locks and wait. A seed chooses the events, the affected workers and the queue items, but not the timing.

raftcoord must keep every invariant, except those in `EXCUSED` when Dask breaks them in the same step.
"""

import argparse
import contextlib
import logging
import os
import random
import signal
import sys
import tempfile
import threading
import time
import traceback
import warnings
from pathlib import Path

import dask.config
import distributed

import raftcoord
from raftcoord.dask import RaftcoordPlugin
from tests.dask.closing_plugin import ClosingPlugin
from tests.dask.dask_world import kill_worker, worker_pids
from tests.dask.lifecycle_workload import DASKS, OURS, WITHIN_S, Workload
from tests.support.waiting import eventually

STEPS = 6
TTL = "5s"
STALL_S = 1.0  # well below the TTL: beyond it, neither kind of lock excludes
OVERLAP_S = 0.5  # how long holders keep writing after an event, so that a second holder would show
EVENTS = (
    "scale_up",
    "scale_down",
    "retire_worker",
    "end_lifetime",
    "restart_workers",
    "second_client",
    "rerun_setup",
    "cancel_tasks",
    "pause_worker",
    "kill_worker",
    "busy_scheduler",
    "restart_scheduler",
)
# Dask drops all results at a restart.
EXCUSED = {(event, "queue keeps order and results") for event in ("restart_workers", "restart_scheduler")}
CONFIG = {
    "distributed.deploy.lost-worker-timeout": "1h",  # or the cluster closes a worker that restarts slowly
    "distributed.scheduler.locks.lease-timeout": TTL,
    "distributed.scheduler.locks.lease-validation-interval": "500ms",
    "distributed.scheduler.work-stealing": False,  # tasks must start on the worker that the event hits
    "distributed.worker.profile.enabled": False,
    "distributed.admin.tick.interval": "500ms",
}


class World:
    """A Dask cluster, with one method per event."""

    def __init__(self, make_plugin, redirect):
        self.redirect = redirect
        self.make_plugin = make_plugin
        self.workloads = []
        self.running = contextlib.ExitStack()

    def start(self):
        self.cluster = self.running.enter_context(
            distributed.LocalCluster(
                n_workers=2,
                threads_per_worker=16,
                host="127.0.0.1",
                dashboard_address="127.0.0.1:0",
                scheduler_kwargs={"dashboard": False},
                memory_limit=0,
                silence_logs=logging.CRITICAL,
            )
        )
        # Given only an address, the client has its own event loop, which runs while the scheduler is busy.
        self.client = self.running.enter_context(distributed.Client(self.cluster.scheduler_address))
        self.rerun_setup()

    def step(self, event, directory, rng):
        """Run both workloads through one event, and return the violations of each."""
        workers = self.cluster.scheduler.workers
        by_name = sorted(self.client.nthreads(), key=lambda address: workers[address].name)
        self.victim, other = rng.sample(by_name, 2)
        self.victim_name = workers[self.victim].name
        self.workloads = [
            Workload(module, Path(f"{directory}-{module}"), self.redirect) for module in (DASKS, OURS)
        ]
        workload_seed = rng.random()
        try:
            for workload in self.workloads:
                workload.start(self.client, self.victim, other, random.Random(workload_seed))
            getattr(self, event)()
            time.sleep(OVERLAP_S)
        finally:
            self.let_holders_finish()
        for workload in self.workloads:
            workload.wake_waiters()
        violations = {workload.module: workload.violations(self.client) for workload in self.workloads}
        self.cluster.sync(self.cluster.scale_down, [])  # drop a retired worker before its name is reused
        self.scale(max(2, len(self.cluster.worker_spec)))
        return violations

    def let_holders_finish(self):
        for workload in self.workloads:
            workload.let_holders_finish()

    @contextlib.contextmanager
    def holders_finishing_soon(self):
        """For an event that waits for the running tasks."""
        timer = threading.Timer(2 * OVERLAP_S, self.let_holders_finish)
        timer.start()
        yield
        timer.join()

    def scale(self, count):
        self.cluster.scale(count)
        self.client.wait_for_workers(count, timeout=WITHIN_S)

    # Events

    def scale_up(self):
        self.scale(len(self.cluster.worker_spec) + 1)

    def scale_down(self):
        with self.holders_finishing_soon():
            self.cluster.sync(self.cluster.scale_down, [self.victim_name])

    def retire_worker(self):
        self.client.retire_workers([self.victim])
        del self.cluster.worker_spec[self.victim_name]

    def end_lifetime(self):
        def expire(dask_worker):  # what the timer of `--lifetime … --lifetime-restart` does
            dask_worker.loop.add_callback(dask_worker.close_gracefully, restart=True)

        self.client.run(expire, workers=[self.victim])
        assert eventually(lambda: self.victim not in self.client.nthreads())

    def restart_workers(self):
        with self.holders_finishing_soon():
            self.client.restart()

    def second_client(self):
        with distributed.Client(self.cluster.scheduler_address, set_as_default=False) as second:
            second.register_plugin(self.make_plugin(session_ttl="6s"))

    def rerun_setup(self):
        self.client.register_plugin(self.make_plugin(session_ttl=TTL))

    def cancel_tasks(self):
        for workload in self.workloads:
            self.client.cancel([*workload.holders, workload.waiter])

    def pause_worker(self):
        pid = worker_pids(self.client)[self.victim]
        os.kill(pid, signal.SIGSTOP)
        try:
            time.sleep(STALL_S)
        finally:
            os.kill(pid, signal.SIGCONT)

    def kill_worker(self):
        kill_worker(self.client, self.victim)

    def busy_scheduler(self):
        self.cluster.loop.add_callback(time.sleep, OVERLAP_S + STALL_S)

    def restart_scheduler(self):
        with self.holders_finishing_soon():
            self.running.close()
        self.start()


def run_seed(seed, events, plugin_class, redirect):
    """Print each step's outcome, and return whether raftcoord kept its invariants."""
    rng, is_clean = random.Random(seed), True
    # Spawned and forked workers exit differently. Spawning is the default, but takes much more CPU time.
    start_method = "forkserver" if seed % 4 else "spawn"
    with (
        tempfile.TemporaryDirectory() as directory,
        raftcoord.LocalCluster(replicas=1) as store,
        raftcoord.Client(store.address),
        dask.config.set(CONFIG | {"distributed.worker.multiprocessing-method": start_method}),
    ):
        # An explicit namespace, because the objects must outlive their scheduler.
        scope = {"redirect": True, "namespace": "lifecycle"} if redirect else {}
        world = World(lambda **options: plugin_class(store.address, **scope, **options), redirect)
        with world.running:
            world.start()
            for number, event in enumerate(events or rng.sample(EVENTS, STEPS)):
                started_at = time.monotonic()
                found = world.step(event, Path(directory, str(number)), rng)
                failures = {
                    invariant: observed
                    for invariant, observed in found[OURS].items()
                    if (event, invariant) not in EXCUSED or invariant not in found[DASKS]
                }
                is_clean &= not failures
                print(
                    f"  {event} ({time.monotonic() - started_at:.0f} s): {failures or 'ok'}; "
                    f"Dask breaks: {', '.join(found[DASKS]) or 'nothing'}",
                    flush=True,
                )
    return is_clean


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds to run")
    parser.add_argument("--first-seed", type=int, default=random.randrange(10**9), help="default: random")
    parser.add_argument("--events", nargs="+", choices=EVENTS, help="run these instead of drawing events")
    parser.add_argument("--broken", action="store_true", help="use a plugin that must fail the suite")
    parser.add_argument("--redirect", action="store_true", help="reach raftcoord through Dask's own classes")
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "Dask's own")  # the comparison uses them on purpose
    plugin_class = ClosingPlugin if options.broken else RaftcoordPlugin
    clean = 0
    for seed in range(options.first_seed, options.first_seed + options.seeds):
        replay = f"--first-seed {seed}" + " --redirect" * options.redirect
        print(f'seed {seed}; replay: make dask-lifecycle LIFECYCLE_ARGS="{replay}"', flush=True)
        try:
            clean += run_seed(seed, options.events, plugin_class, options.redirect)
        except Exception:  # the seed counts as failed
            traceback.print_exc(file=sys.stdout)
    print(f"{clean} of {options.seeds} seeds are clean")
    return int(clean < options.seeds)


if __name__ == "__main__":
    sys.exit(main())
