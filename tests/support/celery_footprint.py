"""Prints what raftcoord replaces in Celery. The argument is Python code that defines `app`."""

import functools
import json
import sys

import celery.backends.rpc
import celery.concurrency.prefork
import celery.concurrency.thread
import celery.worker.consumer
from celery.apps.worker import Worker


def attributes():
    for name, module in list(sys.modules.items()):
        if name.startswith(("celery.", "kombu.", "billiard.")):
            classes = [one for one in vars(module).values() if issubclass(type(one), type)]
            for owner in (module, *(one for one in classes if one.__module__ == name)):
                yield from ((f"{owner.__name__}.{key}", value) for key, value in vars(owner).items())


def is_ours(value):
    if type(value) is functools.partial:
        return "raftcoord" in repr(value)
    if type(value) is set:
        return "raftcoord" in value
    return type(value) is type(is_ours) and value.__globals__.get("__name__", "").startswith("raftcoord.")


if __name__ == "__main__":
    names = {"Celery": celery.Celery, "signals": celery.signals, "Worker": Worker}
    exec(f"import raftcoord.celery\n{sys.argv[1]}", names)
    worker = names["Worker"](app=names["app"], quiet=True, redirect_stdouts=False)
    worker.on_start()  # the last step before the pool starts and the worker connects
    _ = worker.app.backend, worker.app.connection_for_read().transport  # a running worker loads both
    print(json.dumps(sorted({name for name, value in attributes() if is_ours(value)})))
