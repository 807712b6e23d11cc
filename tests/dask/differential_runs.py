"""The differential test of whole runs: how long names live, who shares them, and what a closed client ends.

Each setup that the manual recommends is compared with the plain Dask deployment whose names live as long.
The programs avoid the accepted differences of `differential.py`, so every outcome must be equal.
"""

import contextlib
import functools
import importlib
import os
import random
import re
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import dask.config
import distributed
import yaml

import raftcoord.dask
from raftcoord.dask.shared_clients import shared_clients
from raftcoord.local.ports import ReservedPort
from raftcoord.sync.client import get_client, registry
from tests.dask.dask_world import dask_client

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/integrations/dask.md").read_text("utf-8")
CLIENT_FILE = re.search(r"```yaml.*?\n(.*?)```", GUIDE, re.S)[1]
CLIENT_CONFIG = {
    "distributed.client.preload": yaml.safe_load(CLIENT_FILE)["distributed"]["client"]["preload"]
}
LOCAL = ("--host", "127.0.0.1", "--no-dashboard", "--dashboard-address", "127.0.0.1:0")
PATIENCE_S, SHORT_S = 60, 0.02
SHAPES = ("twice", "two at once", "early objects", "close during a wait")
METHODS = {
    "Variable": ("set", "get", "get"),
    "Queue": ("put", "put", "get", "qsize"),
    "Event": ("set", "clear", "is_set", "wait"),
    "Lock": ("acquire", "acquire", "release", "locked"),
    "Semaphore": ("acquire", "acquire", "release", "get_value"),
}
FIRST_READ = {
    "Variable": "get",
    "Queue": "qsize",
    "Event": "is_set",
    "Lock": "locked",
    "Semaphore": "get_value",
}
FIRST_WRITE = {"Variable": "set", "Queue": "put", "Event": "set", "Lock": "acquire", "Semaphore": "acquire"}
WAITS = ("Variable.get", "Queue.get", "Queue.put", "Event.wait", "Lock.acquire", "Semaphore.acquire")


def scheduler_command(store, namespace):
    """Return the environment variables and the arguments of the guide's long-lived scheduler."""
    text = re.search(r"^\$ (DASK_.*?)\n```", GUIDE, re.S | re.M)[1].replace("\\\n", "")
    variables, arguments = re.sub(r"host1\S*", store.address, text).split(" dask ")
    return dict(
        each.split("=") for each in variables.replace("analytics", namespace).split()
    ), arguments.split()


@contextlib.contextmanager
def long_lived_scheduler(variables=None, arguments=("scheduler",)):
    """Start a scheduler and a worker as processes, and yield the address."""
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(contextlib.closing(ReservedPort())).port
        address = f"127.0.0.1:{port}"
        commands = ((*arguments, "--port", str(port)), variables), (("worker", address, "--no-nanny"), None)
        for command, own in commands:
            environment = os.environ | {"PYTHONPATH": str(ROOT)} | (own or {})
            process = subprocess.Popen(
                [sys.executable, "-m", "dask", *command, *LOCAL], env=environment, stderr=subprocess.DEVNULL
            )
            stack.enter_context(process)
            stack.callback(process.kill)
        yield address


@contextlib.contextmanager
def without_plugin(store, workers=1):
    """Yield a client in the README's setup, as in a process that has never created a plugin."""
    raftcoord.dask.scopes.scopes.suggest(None, is_registered=False)
    with (
        mock.patch.dict(os.environ, RAFTCOORD_ADDRESS=store.address),
        mock.patch.object(shared_clients, "_suggested", None),
        mock.patch.object(registry, "fallback", None),
        contextlib.closing(get_client()),  # the client of RAFTCOORD_ADDRESS would stay open until exit
        dask_client(workers=workers) as client,
    ):
        yield client


class Setup(NamedTuple):
    """`connect` starts one run, and is a context manager for its client. `module` has the classes."""

    connect: Any
    module: str = "distributed"


def setups(store, stack):
    """Return each recommended setup, with its oracle."""
    plugin, namespace = functools.partial(raftcoord.dask.RaftcoordPlugin, store), uuid.uuid4().hex
    plain = stack.enter_context(long_lived_scheduler())
    strict = stack.enter_context(long_lived_scheduler(*scheduler_command(store, namespace)))

    def with_client_file(address):
        with dask.config.set(CLIENT_CONFIG):
            return distributed.Client(address, timeout=300)

    shared = Setup(lambda: distributed.Client(plain, timeout=300))
    return {
        "the import alone": (shared, Setup(lambda: without_plugin(store), "raftcoord.dask")),
        "the import": (shared, Setup(lambda: dask_client(plugin(namespace=namespace)), "raftcoord.dask")),
        "the plugin": (Setup(dask_client), Setup(lambda: dask_client(plugin(redirect=True)))),
        "a long-lived scheduler": (shared, Setup(lambda: with_client_file(strict))),
    }


class Program(NamedTuple):
    """Calls of one object, as (method, place). A task gets the "handle", or opens the object by "name"."""

    seed: int
    shape: str
    kind: str
    steps: list[tuple[str, str]]


def generate(seed):
    rng, shape = random.Random(seed), SHAPES[seed % len(SHAPES)]
    if shape == "close during a wait":
        kind, method = WAITS[seed // len(SHAPES) % len(WAITS)].split(".")
        return Program(seed, shape, kind, [(method, "main")])
    kind = list(METHODS)[seed // len(SHAPES) % len(METHODS)]
    # Each program shows what an earlier run has left, and leaves something itself.
    methods = [FIRST_READ[kind], *rng.choices(METHODS[kind], k=6), FIRST_WRITE[kind], FIRST_READ[kind]]
    return Program(
        seed, shape, kind, [(each, rng.choice(["main", "main", "handle", "name"])) for each in methods]
    )


def create(module, kind, name, **options):
    return getattr(importlib.import_module(module), kind)(
        name=name, **options | ({"max_leases": 2} if kind == "Semaphore" else {})
    )


def call(handle, method, value, timeout_s, *, in_task=False):
    if isinstance(handle, tuple):
        handle = create(*handle)
    arguments = (value,) if method in ("set", "put") and not hasattr(handle, "is_set") else ()
    options = {"timeout": timeout_s} if method in ("get", "wait", "acquire") else {}
    try:
        result = getattr(handle, method)(*arguments, **options)
    except Exception as error:
        kinds = (TimeoutError, distributed.comm.CommClosedError, RuntimeError)
        return "raises " + next((kind.__name__ for kind in kinds if isinstance(error, kind)), repr(error))
    if in_task and method == "acquire" and result:
        handle.release()  # Dask would let the lease expire
    return f"returns {result}"


class Execution:
    """Runs programs in one setup. With the oracle's outcomes, it waits long for calls that should succeed."""

    def __init__(self, setup, expected=None):
        self.setup, self.expected, self.prefix = setup, expected, uuid.uuid4().hex
        self.outcomes = {}  # by seed, run and step
        self.diverged = set()

    def identify(self, program):
        return self.setup.module, program.kind, f"{self.prefix}-{program.seed}"

    def create_all(self, client, programs):
        with client.as_current():
            return [create(*self.identify(program)) for program in programs]

    def interleave(self, program, runs):
        """Run a program for each of `runs`, which maps a number to a client and its handle, in turns."""
        for index, (method, place) in enumerate(program.steps):
            for number, (client, handle) in runs.items():
                key = program.seed, number, index
                if program.seed in self.diverged:  # its later calls could each wait for a long time
                    break
                times_out = self.expected is None or re.search("False|Timeout", self.expected[key])
                target = self.identify(program) if place == "name" else handle
                arguments = target, method, f"{number}.{index}", SHORT_S if times_out else PATIENCE_S
                with client.as_current():
                    if place == "main":
                        self.outcomes[key] = call(*arguments)
                    else:
                        task = functools.partial(call, *arguments, in_task=True)
                        self.outcomes[key] = client.submit(task, pure=False).result()
                if self.expected is not None and self.outcomes[key] != self.expected[key]:
                    self.diverged.add(program.seed)
        for _, handle in runs.values():
            while (
                program.kind in ("Lock", "Semaphore") and call(handle, "release", None, 0) == "returns True"
            ):
                pass

    def twice(self, programs):
        for number in (1, 2):
            with self.setup.connect() as client:
                for program, handle in zip(programs, self.create_all(client, programs), strict=True):
                    self.interleave(program, {number: (client, handle)})

    def two_at_once(self, programs):
        with self.setup.connect() as first, self.setup.connect() as second:
            handles = self.create_all(first, programs), self.create_all(second, programs)
            for program, one, other in zip(programs, *handles, strict=True):
                self.interleave(program, {1: (first, one), 2: (second, other)})

    def early_objects(self, programs):
        raftcoord.dask.scopes.scopes.suggest(None, is_registered=False)  # as in a new process
        early = [create(*self.identify(program)) for program in programs]
        with self.setup.connect() as client:
            self.create_all(client, programs)  # in Dask, an early queue does not create itself
            for program, handle in zip(programs, early, strict=True):
                self.interleave(program, {1: (client, handle)})

    def close_during_a_wait(self, programs):
        pool, waits, held = ThreadPoolExecutor(len(programs)), {}, []
        with self.setup.connect():
            for program in programs:
                ((method, _),) = program.steps
                handle = create(*self.identify(program), **{"maxsize": 1} if method == "put" else {})
                if method == "put":
                    handle.put(0)
                while method == "acquire" and handle.get_value() < handle.max_leases:
                    handle.acquire()
                    held.append(handle)
                waiter = create(*self.identify(program)) if method == "acquire" else handle
                waits[program.seed, 1, 0] = pool.submit(call, waiter, method, 1, None)
            time.sleep(1)  # a call that has not reached Dask's scheduler yet would fail differently
        wait(waits.values(), PATIENCE_S)
        self.outcomes |= {key: each.result() if each.done() else "hangs" for key, each in waits.items()}
        for handle in held if self.expected else ():
            call(handle, "release", None, 0)
        pool.shutdown(wait=False)

    def run(self, programs):
        for shape in SHAPES:
            if chosen := [program for program in programs if program.shape == shape]:
                getattr(self, shape.replace(" ", "_"))(chosen)
        return self.outcomes


def without_queue_copies(program):
    """With two clusters in one process, Dask itself binds a task's copy of a queue to the other cluster."""
    if (program.shape, program.kind) != ("two at once", "Queue"):
        return program
    return program._replace(
        steps=[(method, place.replace("handle", "name")) for method, place in program.steps]
    )


def compare_setup(programs, oracle, setup):
    """Return the number of compared calls, and a description of each program that differs."""
    if setup.module != "distributed":  # the imported classes work without a Dask client
        programs = [program for program in programs if program.shape != "close during a wait"]
    if oracle.connect is dask_client:
        programs = list(map(without_queue_copies, programs))
    expected = Execution(oracle).run(programs)
    found, faults = Execution(setup, expected).run(programs), []
    for program in programs:
        for (seed, run, index), ours in found.items():
            if seed == program.seed and (theirs := expected[seed, run, index]) != ours:
                faults.append(f"{program}\n  run {run}, step {index}: Dask {theirs}, raftcoord {ours}")
                break
    return len(expected), faults


def compare_runs(programs, store):
    """Like `compare_setup`, for every recommended setup."""
    calls, faults = 0, []
    with contextlib.ExitStack() as stack:
        for label, pair in setups(store, stack).items():
            count, found = compare_setup(programs, *pair)
            calls += count
            faults += [f"with {label}: {fault}" for fault in found]
    return calls, faults
