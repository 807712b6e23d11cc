"""Errors as the calls of the imported raftcoord raise them, which may be any release.

A task queue pickles such an error as a result. Unlike an error from a constructor, it may have a class that
is not exported, and attributes that the call has set. A release omits the calls that it lacks.
"""

import contextlib
import importlib
import inspect
import io
import pickle
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import raftcoord
from raftcoord import Barrier, Client, Latch, Lock, Queue, RaftcoordError, Semaphore, Variable
from raftcoord.local.local_cluster import LocalCluster
from tests.compatibility.public_surface import ROOT, optional_module

CLIENT_PACKAGES: Final = ("client", "objects", "dask", "celery", "dramatiq", "brokers", "protocol")
SESSION_TTL_S: Final = 3


def plain_pickle(error: BaseException) -> bytes:
    """Pickle as a process without Dask does.

    Importing Dask registers tblib's reducers. Their pickles contain file paths, and load without calling the
    constructor, which would hide a change to it.
    """
    pickler = pickle.Pickler(file := io.BytesIO())
    pickler.dispatch_table = {}
    pickler.dump(error)
    return file.getvalue()


class Errors(dict[str, dict[str, Any]]):
    """The pickle of each error, with what an application sees of it."""

    def add(self, name: str, error: BaseException) -> None:
        exported = [base.__name__ for base in type(error).__mro__ if base.__name__ in raftcoord.__all__]
        self[name] = {
            "pickle": plain_pickle(error),
            "bases": exported,
            "text": str(error),
            "attributes": {key: repr(value) for key, value in vars(error).items()},
        }

    @contextlib.contextmanager
    def of(self, name: str) -> Iterator[None]:
        try:
            yield
        except RaftcoordError as error:
            self.add(name, error)
        else:
            raise AssertionError(f"{name}: the call raised nothing")


def accepts(cls: Any, parameter: str) -> bool:
    return parameter in inspect.signature(cls).parameters


def refusals(errors: Errors, address: str) -> None:
    Variable("text").set("text")
    Variable("large").set(2**63 - 1)
    Queue("typed", maxsize=1).put("text")
    Semaphore(1, "semaphore").acquire()
    Latch(2, "latch").count_down()
    calls = {
        "unset": lambda: Variable("unset").get(timeout=0),
        "full": lambda: Queue("typed").put(1, timeout=0),
        "not a number": lambda: Variable("text").add(1),
        "overflow": lambda: [Variable("large").add(2**63 - 1) for _ in range(2)],
        "too large": lambda: Variable("large").set(bytes(2**21)),
        "not held": Lock("free").release,
        "other options": lambda: Queue("typed", maxsize=2).put(1, timeout=0),
        "other max_leases": Semaphore(2, "semaphore").acquire,
        "other count": Latch(3, "latch").count_down,
        "broken barrier": lambda: Barrier(2, "barrier").wait(timeout=0.1),
        "not acquired in Dask": optional_module("raftcoord.dask").Lock("free", address=address).release,
    }
    if accepts(Queue, "type"):
        calls["wrong item type"] = lambda: Queue("typed", type=int).get(timeout=0)
    for name, call in calls.items():
        with errors.of(name):
            call()
    if accepts(Semaphore, "fenced"):
        with contextlib.suppress(RaftcoordError), Semaphore(1, "closed", fenced=True):
            Semaphore(1, "closed").delete()
            with errors.of("write under a closed semaphore"):
                Variable("text").set(1)


def outage(errors: Errors, cluster: Any, client: Client) -> None:
    """Kill the only replica while a lock is held and a call waits."""
    lock = Lock("held", **({"fenced": True} if accepts(Lock, "fenced") else {}))
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(Queue("empty", client=client).get, timeout=1)
        lock.acquire()
        cluster.kill(0)
        with errors.of("wait into an outage"):
            waiting.result()
    with errors.of("read in an outage"):
        Variable("text").get(timeout=0.1)
    time.sleep(SESSION_TTL_S)
    with errors.of("write after the session ended"):
        Variable("text").set(1, timeout=0.1)
    with errors.of("release after the session ended"):
        lock.release()


def unexported_classes() -> Iterator[type[BaseException]]:
    """Yield the error classes whose pickles name an internal module, which therefore must stay."""
    for file in (file for name in CLIENT_PACKAGES for file in ROOT.glob(f"raftcoord/{name}/**/*.py")):
        if file.stem != "__init__":
            importlib.import_module(".".join(file.relative_to(ROOT).with_suffix("").parts))
    pending = [RaftcoordError]
    while pending:
        pending += (cls := pending.pop()).__subclasses__()
        if cls.__module__.startswith(tuple(f"raftcoord.{name}." for name in CLIENT_PACKAGES)):
            yield cls


def errors() -> dict[str, Any]:
    found = Errors()
    with LocalCluster(1) as cluster:
        with Client(cluster.address) as client:
            refusals(found, cluster.address)
        with found.of("closed client"):
            Variable("text", client=client).get(timeout=0)
        with Client(cluster.address, session_ttl=SESSION_TTL_S, timeout=1) as client:
            outage(found, cluster, client)
    for cls in unexported_classes():
        found.add(f"{cls.__module__}.{cls.__name__}", cls("it failed"))
    return dict(found)
