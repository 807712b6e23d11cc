"""An application that takes a lock to a worker: `python -m tests.contract.application HOST ADDRESS`.

It reads one cell per line, as JSON, and prints the holder's outcome. HOST is `processes`, `dask` or
`redirected`.
"""

import asyncio
import contextlib
import functools
import json
import multiprocessing
import pickle
import sys
import warnings

import cloudpickle

import raftcoord
from tests.contract import holder

SESSION_TTL_S = 45


def created(api, options, body):
    return holder.under_lock(holder.create(api, options), body)


async def run_async(make, *arguments):
    return await holder.outcome_of(make(*arguments))


def run(api, make, *arguments):
    return (asyncio.run if api in holder.ASYNCHRONOUS else holder.finish)(run_async(make, *arguments))


def run_and_send(pipe, *work):
    pipe.send(run(*work))


def in_process(method, *work):
    context = multiprocessing.get_context(method)
    receiver, sender = context.Pipe(duplex=False)
    worker = context.Process(target=run_and_send, args=(sender, *work))
    worker.start()
    sender.close()
    with receiver:
        outcome = receiver.recv()
    worker.join()
    return outcome


def itself(function):
    return function


def in_actor(dask, body, *creation):
    future = dask.submit(holder.Actor, actor=True, pure=False)  # keeps the actor alive
    actor = future.result()
    actor.acquire(*creation).result()
    return actor.run_and_release(body).result()


def travel(dask, api, arrival, options, body):
    """Run `body` where `arrival` says, and return its outcome."""
    if arrival == "created in an actor":
        return in_actor(dask, body, holder.create, api, options)
    if arrival == "actor argument":
        return in_actor(dask, body, itself, holder.create(api, options))
    if arrival in ("spawn", "forkserver", "created in a task"):
        work = created, api, options, body
    elif arrival == "decorated":
        work = pickle.loads, cloudpickle.dumps(holder.decorated(holder.create(api, options), body))
    elif arrival == "decorated task":
        work = itself, holder.decorated(holder.create(api, options), body)
    else:
        work = holder.under_lock, holder.create(api, options), body
    if arrival == "in place":
        return run(api, *work)
    if "task" in arrival:
        task = run_async if api in holder.ASYNCHRONOUS else functools.partial(run, api)
        return dask.submit(task, *work, pure=False).result()
    return in_process(arrival if arrival in ("fork", "forkserver") else "spawn", api, *work)


async def travel_with_aio_client(address, settings, api, arrival, options, body):
    from raftcoord import aio

    async with aio.Client(address, **settings):
        if arrival == "in place":
            return await run_async(created, api, options, body)
        return await asyncio.to_thread(travel, None, api, arrival, options, body)


def run_cell(host, address, dask, namespace, api, arrival, options, body):
    cell = api, arrival, options, getattr(holder, body)
    settings = {"namespace": namespace, "session_ttl": SESSION_TTL_S}
    if dask is not None:
        from raftcoord.dask import RaftcoordPlugin

        dask.register_plugin(RaftcoordPlugin(address, redirect=host == "redirected", **settings))
    if api == "asyncio":
        return asyncio.run(travel_with_aio_client(address, settings, *cell))
    with raftcoord.Client(address, **settings) if api == "blocking" else contextlib.nullcontext():
        return travel(dask, *cell)


@contextlib.contextmanager
def dask_client():
    import dask
    from distributed import Client

    with Client(n_workers=1, threads_per_worker=1, dashboard_address="127.0.0.1:0") as client:
        dask.config.set({"raftcoord.session-ttl": SESSION_TTL_S})  # the plugin's TTL applies only in workers
        yield client


def main(host, address):
    warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
    warnings.filterwarnings("ignore", "RaftcoordPlugin was unregistered or its options changed")
    with contextlib.ExitStack() as stack:
        dask = None
        if host != "processes":
            dask = stack.enter_context(dask_client())
        print("ready", flush=True)
        for line in sys.stdin:
            print(json.dumps(run_cell(host, address, dask, **json.loads(line))), flush=True)


if __name__ == "__main__":
    from tests.contract import application  # workers must load these functions by their importable names

    application.main(*sys.argv[1:])
