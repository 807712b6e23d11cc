"""Runs generated programs on plain Dask and under redirection, and compares results and exception types.

Dask is the oracle. A difference passes only if it matches a row of `ACCEPTED`, whose labels are those of the
manual's table. After such a difference the two states may disagree, so the rest of that program is skipped.
The command also runs `differential_runs.py`, with as many programs.
"""

import argparse
import collections
import dataclasses
import datetime
import decimal
import enum
import logging
import pathlib
import pickle
import random
import re
import sys
import uuid
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import distributed
import numpy as np

import raftcoord
from raftcoord.dask import RaftcoordPlugin
from tests.dask import differential_runs
from tests.dask.dask_world import dask_client

PATIENCE_S = 60
Point = collections.namedtuple("Point", "x y")
Color = enum.IntEnum("Color", "RED")


@dataclasses.dataclass
class Row:
    cells: tuple


PLAIN = [None, 0, True, -1.5, "", "é", b"\0", (1, "a"), {"a": 1}]
COMMON = [*PLAIN, np.arange(2), ValueError("a"), pathlib.Path("a"), "future"]
VALUES = [
    *COMMON,
    *([1, 2], {"a": [1, [2]]}, {1: 2}, {(1, 2): 3}, {None: 1}, {1, 2}, frozenset({1}), bytearray(b"a")),
    *(2**64, 1j, float("nan"), "\udc80", range(2), slice(1), len, Point(1, 2), Color.RED, Row((1,))),
    *(collections.OrderedDict(a=1), collections.Counter("a"), collections.deque([1]), uuid.UUID(int=1)),
    *(datetime.datetime(2020, 1, 1), datetime.date(2020, 1, 1), datetime.timedelta(1), decimal.Decimal(1)),
    *(np.float32(1), np.float64(1), np.int64(1), np.True_, np.str_("a"), {"weights": np.zeros(2)}),
    *(bytes(2**21), ("a" * 600_000, "b" * 600_000)),
]
NAMES = [1.5, b"a", ("a", 1), "a" * 400, 0, "a" * 600, pathlib.Path("a"), uuid.UUID(int=1)]

WAITS = [{"timeout": each} for each in (0.02, 0.02, "20ms", datetime.timedelta(seconds=0.02), 0)]
TRIES = [*WAITS, *[{"blocking": False}] * 3, {"blocking": False, "timeout": 1}]
PUTS = [{"value": value, "timeout": 0.02} for value in COMMON]
GETS = [*WAITS, *WAITS, *[{"batch": True}] * 3, {"batch": 2, "timeout": 0.02}]
CONSTRUCTORS = {
    "Variable": [{}],
    "Queue": [{}, {}, {}, *({"maxsize": size} for size in (1, 2, 2, -1))],
    "Event": [{}],
    "Lock": [{}],
    "Semaphore": [*[{"max_leases": 2}] * 9, {"max_leases": 1}],
    "MultiLock": [{}],
}
METHODS = {  # each method's weight and options
    "Variable": {"set": (4, PUTS), "get": (4, WAITS), "delete": (2, [{}])},
    "Queue": {"put": (8, PUTS), "get": (3, GETS), "qsize": (4, [{}]), "close": (3, [{}])},
    "Event": {"set": (1, [{}]), "clear": (1, [{}]), "is_set": (1, [{}]), "wait": (1, WAITS)},
    "Lock": {"acquire": (8, TRIES), "release": (6, [{}]), "locked": (3, [{}]), "close": (0.5, [{}])},
    "Semaphore": {"acquire": (8, WAITS), "release": (6, [{}]), "get_value": (3, [{}]), "close": (0.5, [{}])},
    "MultiLock": {"acquire": (6, TRIES), "release": (6, [{}]), "locked": (2, [{}])},
}


class Step(NamedTuple):
    """A call through one handle. `new` and `copy` create the handle; a task gets a pickled copy of it."""

    handle: int
    method: str
    options: dict = {}  # noqa: RUF012 - never modified
    place: str = "main"  # or "thread" or "task"


class Program(NamedTuple):
    kind: str
    steps: list[Step]


def generate(seed):
    rng = random.Random(seed)
    kind = [*CONSTRUCTORS, "Queue"][seed % 7]
    methods, steps, handles = METHODS[kind], [Step(0, "new", rng.choice(CONSTRUCTORS[kind]))], 1
    for method in rng.choices(list(methods), [weight for weight, _ in methods.values()], k=12):
        if rng.random() < 0.7 / handles**2:
            source = {"source": rng.randrange(handles)}
            new = Step(handles, "new", rng.choice(CONSTRUCTORS[kind]))
            steps.append(Step(handles, "copy", source) if rng.random() < 0.25 else new)
            handles += 1
        place = rng.choices(["main", "thread", "task"], [6, 3, 1])[0]
        steps.append(Step(rng.randrange(handles), method, rng.choice(methods[method][1]), place))
    return Program(kind, steps)


def script(kind, *calls):
    """Return a program from calls such as "0.new" and ("0.put", {"value": 1})."""
    pairs = [(call, {}) if isinstance(call, str) else call for call in calls]
    return Program(kind, [Step(int(call[0]), call[2:], options) for call, options in pairs])


def value_programs(values):
    return [
        script(kind, "0.new", (f"0.{write}", {"value": value}), "1.new", ("1.get", {"timeout": 1}))
        for kind, write in (("Variable", "set"), ("Queue", "put"))
        for value in values
    ]


def name_program(name, second=None):
    named, attempt = {"name": name}, {"timeout": 0.02}
    other = named | ({"kind": second} if second else {})
    return script(
        "Lock",
        ("0.new", named),
        ("1.new", other),
        ("0.acquire", attempt),
        ("1.acquire", attempt),
        "0.release",
    )


def fixed_programs():
    """Return a program for every value and name, and one that shows each accepted difference."""
    import pandas as pd  # slow to import

    values = [*VALUES, pd.DataFrame({"a": [1]}), pd.Timestamp(0)]
    return [*value_programs(values), *map(name_program, NAMES), *(row.example for row in ACCEPTED.values())]


# Running


def describe(value):
    if isinstance(value, distributed.Future):
        return f"Future({value.result(PATIENCE_S)})"
    if type(value) is list:
        return f"[{', '.join(map(describe, value))}]"
    text = repr(value)
    return text if len(text) < 200 else f"{text[:20]}… {hash(text)}"


def call(handle, method, options):
    try:
        return "returns " + describe(getattr(handle, method)(**options))
    except Exception as error:
        return raises(error)


def raises(error):
    """Name the built-in classes that would catch the error."""
    return " ".join(
        ["raises", *(each.__name__ for each in type(error).__mro__ if each.__module__ == "builtins")]
    )


class Run:
    """One execution of a program."""

    def __init__(self, client, thread, kind):
        self.client, self.thread, self.kind = client, thread, kind
        self.name, self.handles = uuid.uuid4().hex, {}

    def step(self, step):
        if step.method in ("new", "copy"):
            try:
                self.handles[step.handle] = self.create(step)
            except Exception as error:
                return raises(error)
            return "returns a handle"
        options = step.options
        if isinstance(options.get("value"), str) and options["value"] == "future":
            if step.place == "task":  # Dask would pass the result
                return "returns None, skipped"
            options = options | {"value": self.client.submit(abs, -7, pure=False)}
            options["value"].result()
        arguments = self.handles[step.handle], step.method, options
        if step.place == "task":
            outcome = self.client.submit(call, *arguments, pure=False).result()
        else:
            outcome = (
                self.thread.submit(call, *arguments).result() if step.place == "thread" else call(*arguments)
            )
        if step.method in ("close", "delete"):  # Dask sends these in the background, in order with tasks
            self.client.submit(int, pure=False).result()
        return outcome

    def create(self, step):
        if step.method == "copy":
            return pickle.loads(pickle.dumps(self.handles[step.options["source"]]))  # noqa: S301 - trusted data
        if self.kind == "MultiLock":
            return distributed.MultiLock([f"{self.name}-{(step.handle + each) % 4}" for each in (0, 1)])
        options = {"name": self.name} | step.options
        return getattr(distributed, options.pop("kind", self.kind))(**options)


def patient(step, expected):
    """Give a call that did not time out on Dask a long timeout, so that a slow machine changes no result."""
    if not step.options.get("timeout") or expected == "returns False" or "TimeoutError" in expected:
        return step
    return step._replace(options=step.options | {"timeout": PATIENCE_S})


# The accepted differences


class History(NamedTuple):
    """A program up to its current step, with Dask's outcomes."""

    kind: str
    steps: list[Step]
    outcomes: list[str]

    def is_call(self, kinds, methods):
        return self.kind in kinds.split() and self.steps[-1].method in methods.split()

    def earlier(self, method):
        return [step for step in self.steps[:-1] if step.method == method]

    def stored(self):
        return [step.options["value"] for step in self.steps if "value" in step.options]

    def options(self, name, default=None):
        return [step.options.get(name, default) for step in self.steps if step.method == "new"]


class Accepted(NamedTuple):
    """Where a difference may occur, a pattern for the redirected outcome, and a program that shows it."""

    applies: Callable[[History], Any]
    outcome: str
    example: Program


def is_closed_twice(history):
    closed = [step.handle for step in history.earlier("close") if step.place != "task"]
    return history.kind == "Queue" and len(set(closed)) < len(closed)


def is_pickled_and_all_closed(history):
    closed = {step.handle for step in history.earlier("close")}
    is_pickled = history.earlier("copy") or any(step.place == "task" for step in history.steps)
    first = {history.steps[0].handle} | {step.options["source"] for step in history.earlier("copy")}
    return history.kind == "Queue" and is_pickled and first <= closed and len(closed) > 1


def has_later_maxsize(history):
    first, *later = history.options("maxsize", 0)
    is_first_in_effect = first > 0 and not history.earlier("close")
    return history.is_call("Queue", "put") and not is_first_in_effect and any(size > 0 for size in later)


def has_failed_or_second_acquire(history):
    """Whether the current handle has, in Dask's view, acquired without a release since."""
    own = [
        (step.method, outcome)
        for step, outcome in zip(history.steps[:-1], history.outcomes, strict=False)
        if step.handle == history.steps[-1].handle and step.place != "task"
        if step.method in ("acquire", "release") and outcome.startswith("returns")
    ]
    is_second = "AssertionError" in history.outcomes[-1]
    return history.kind == "MultiLock" and (is_second or own[-1:] == [("acquire", "returns False")])


def is_converted(value):
    subclass = isinstance(value, int | float | str | tuple | dict | datetime.datetime)
    is_exact = type(value).__module__ in ("builtins", "datetime")
    return isinstance(value, np.generic | bytearray) or (subclass and not is_exact)


def is_refused_name(name):
    return isinstance(name, pathlib.Path | uuid.UUID) or len(str(name)) > 512


ONE, SOON = {"value": 1, "timeout": 0.02}, {"timeout": 0.02}
ACCEPTED = {
    "Lists": Accepted(
        lambda h: (
            h.is_call("Variable Queue", "get")
            and any("[" in repr(v) for v in h.stored() if type(v) in (list, dict))
        ),
        r"returns .*\[",
        value_programs([[1]])[0],
    ),
    "NumPy scalars and subclasses of supported types": Accepted(
        lambda h: h.is_call("Variable Queue", "get") and any(map(is_converted, h.stored())),
        "returns",
        value_programs([np.int64(1)])[0],
    ),
    "Names of other types, or over 512 bytes": Accepted(
        lambda h: any(map(is_refused_name, h.options("name"))),
        "raises.* (Type|Value)Error",
        name_program("b" * 600),
    ),
    "The name 0": Accepted(lambda h: 0 in h.options("name"), "returns False", name_program(0)),
    "`Lock` and `Semaphore` with one name": Accepted(
        lambda h: "Semaphore" in h.options("kind"), "returns True", name_program("both", "Semaphore")
    ),
    "`Queue.get(batch=n, timeout=…)`": Accepted(
        lambda h: "NotImplementedError" in h.outcomes[-1],
        r"returns \[|raises.* (Timeout|Value)Error",
        script("Queue", "0.new", ("0.get", {"batch": 2, **SOON})),
    ),
    "`Queue.get(batch=n)` with n over `maxsize`": Accepted(
        lambda h: h.steps[-1].options.get("batch", 0) > max(h.options("maxsize", 0)) > 0,
        "raises.* ValueError",
        script("Queue", ("0.new", {"maxsize": 1}), ("0.get", {"batch": 2, "callback_timeout": 0.02})),
    ),
    "`maxsize` of a later `Queue` handle": Accepted(
        has_later_maxsize,
        "raises.* TimeoutError",
        script("Queue", "0.new", ("1.new", {"maxsize": 1}), ("0.put", ONE), ("0.put", ONE)),
    ),
    "Using a removed `Queue`": Accepted(
        lambda h: h.kind == "Queue" and "KeyError" in h.outcomes[-1],
        "returns|raises.* TimeoutError",
        script("Queue", "0.new", "0.close", "0.qsize"),
    ),
    "Closing a `Queue` handle twice": Accepted(
        is_closed_twice,
        "returns|raises.* TimeoutError",
        script("Queue", "0.new", "1.new", ("1.put", ONE), "0.close", "0.close", "2.new", "2.qsize"),
    ),
    "Closing a pickled `Queue` and all its copies": Accepted(
        is_pickled_and_all_closed,
        "returns|raises.* TimeoutError",
        script(
            "Queue",
            "0.new",
            ("1.copy", {"source": 0}),
            ("1.put", ONE),
            "0.close",
            "1.close",
            "2.new",
            "2.qsize",
        ),
    ),
    "`Lock.close`": Accepted(
        lambda h: h.kind == "Lock" and h.earlier("close"),
        "returns",
        script("Lock", "0.new", "0.acquire", "0.close", "0.locked"),
    ),
    "Using a closed `Semaphore`": Accepted(
        lambda h: h.is_call("Semaphore", "acquire release") and h.earlier("close"),
        "returns True|raises.* RuntimeError",
        script("Semaphore", "0.new", "0.acquire", "0.close", "0.release"),
    ),
    "`MultiLock` after a failed `acquire`, or acquired twice": Accepted(
        has_failed_or_second_acquire,
        "returns False|raises.* (Value|Runtime)Error",
        script("MultiLock", "0.new", "1.new", "0.acquire", ("1.acquire", SOON), "1.locked"),
    ),
}


# Comparing


def agree(theirs, ours):
    """Whether the results are equal, or a handler of Dask's error would catch raftcoord's."""
    if theirs.startswith("raises") and ours.startswith("raises"):
        return theirs.split()[1] in ours.split()
    return theirs == ours


@dataclasses.dataclass
class Report:
    calls: int = 0
    accepted: collections.Counter = dataclasses.field(default_factory=collections.Counter)
    faults: list[str] = dataclasses.field(default_factory=list)

    def check(self, run, program, expected):
        for count, (step, theirs) in enumerate(zip(program.steps, expected, strict=True), 1):
            history = History(program.kind, program.steps[:count], expected[:count])
            rows = {label: row for label, row in ACCEPTED.items() if row.applies(history)}
            may_wait = any(re.search("TimeoutError|False", row.outcome) for row in rows.values())
            may_wait |= "`Lock.close`" in rows
            ours = run.step(step if may_wait else patient(step, theirs))
            self.calls += 1
            if agree(theirs, ours):
                continue
            if labels := [label for label, row in rows.items() if re.match(row.outcome, ours)]:
                self.accepted.update(labels)
            else:
                calls = "; ".join(
                    f"{s.handle}.{s.method}({s.options!r:.70}) in {s.place}" for s in history.steps
                )
                self.faults.append(f"{program.kind}: {calls}\n  Dask {theirs}\n  redirected {ours}")
            return


def compare(programs, store):
    """Run the programs on both sides, and return a `Report`."""
    report = Report()
    with ThreadPoolExecutor(1) as thread, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Closing semaphore")
        with dask_client() as client:
            runs = [Run(client, thread, program.kind) for program in programs]
            expected = [list(map(run.step, each.steps)) for run, each in zip(runs, programs, strict=True)]
        with dask_client(RaftcoordPlugin(store, redirect=True)) as client:
            assert isinstance(distributed.Event(), raftcoord.dask.Event)
            for program, outcomes in zip(programs, expected, strict=True):
                report.check(Run(client, thread, program.kind), program, outcomes)
    return report


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--programs", type=int, default=200, help="how many programs to generate")
    parser.add_argument("--first-seed", type=int, default=random.randrange(10**9), help="default: random")
    options = parser.parse_args()
    replay = f"--first-seed {options.first_seed} --programs {options.programs}"
    print(f'replay: make dask-differential DIFFERENTIAL_ARGS="{replay}"', flush=True)
    logging.disable()  # Dask logs every error that it returns
    seeds = range(options.first_seed, options.first_seed + options.programs)
    with raftcoord.LocalCluster(1) as store:
        report = compare([*map(generate, seeds), *fixed_programs()], store)
        calls, faults = differential_runs.compare_runs([*map(differential_runs.generate, seeds)], store)
    report.calls += calls
    report.faults += faults
    print(*report.faults, *(f"accepted {n} times: {label}" for label, n in report.accepted.items()), sep="\n")
    print(f"{report.calls} calls compared, {len(report.faults)} faults")
    return int(bool(report.faults))


if __name__ == "__main__":
    sys.exit(main())
