"""The guarantees of locks, sessions and fencing hold through every API, however a lock reaches its holder.

A row is a test, and a column is an API or an arrival. `ROUTES` pairs the columns, so that each occurs. A cell
passes, or `EXCLUDED` cites the sentence of the manual that excludes it. The test is the holder's rival.
"""

import contextlib
import functools
import json
import os
import signal
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from raftcoord import Admin, Client, LocalCluster, Lock, Queue, Variable
from tests.contract.application import SESSION_TTL_S
from tests.support.waiting import eventually

ROOT = Path(__file__).parents[2]
WAIT = "60s"

# The application's host, the API, and how the objects arrive.
ROUTES = [
    ("processes", "blocking", "in place"),
    ("processes", "blocking", "fork"),
    ("processes", "blocking", "spawn"),
    ("processes", "blocking", "argument"),
    ("processes", "blocking", "decorated"),
    ("processes", "asyncio", "in place"),
    ("processes", "asyncio", "forkserver"),
    ("processes", "asyncio", "decorated"),
    ("dask", "blocking", "decorated task"),
    ("dask", "blocking", "actor argument"),
    ("dask", "dask", "in place"),
    ("dask", "dask", "created in an actor"),
    ("dask", "dask", "task argument"),
    ("dask", "dask-async", "created in a task"),
    ("redirected", "redirected", "created in a task"),
]

NO_RLOCK = "integrations/dask.md", "`raftcoord.dask` has no reentrant lock"
NO_CLAIMS = "integrations/dask.md", "Its `Queue` has no claims"
NO_PLUGIN_TTL = (
    "integrations/dask.md",
    "The plugin's `session_ttl` does not apply to an object with a namespace",
)
# By the holder's function, and the API or arrival.
EXCLUDED = {
    ("reentry", "dask"): NO_RLOCK,
    ("reentry", "dask-async"): NO_RLOCK,
    ("reentry", "redirected"): NO_RLOCK,
    ("unfenced_write", "redirected"): ("reference/dask-behavior.md", "A redirected lock cannot opt out"),
    **{("grouped_job", api): NO_CLAIMS for api in ("dask", "dask-async", "redirected")},
    ("granted_ttl", "decorated task"): NO_PLUGIN_TTL,
    ("granted_ttl", "actor argument"): NO_PLUGIN_TTL,
}


def every_route(body):
    routes = [route for route in ROUTES if not any((body, column) in EXCLUDED for column in route[1:])]
    return pytest.mark.parametrize("route", routes, ids=[", ".join(route[1:]) for route in routes])


class Cell:
    """The rival's objects, in a new namespace, and the application that runs the holder."""

    def __init__(self, application, route, client):
        self._application, (_, self._api, self._arrival), self.client = application, route, client
        self.outer, self.inner = Lock("outer", client), Lock("inner", client)
        self.queue = Queue("queue", client=client)
        self.data, self.go, self.done = (Variable(name, client) for name in ("data", "go", "done"))
        self.is_running = False

    def start(self, body, **options):
        cell = {"api": self._api, "arrival": self._arrival, "body": body, "options": options}
        self.is_running = True
        print(
            json.dumps(cell | {"namespace": self.client.namespace}), file=self._application.stdin, flush=True
        )

    def outcome(self):
        self.done.set(True)
        outcome = json.loads(self._application.stdout.readline())
        self.is_running = False
        return outcome

    def waiter_of(self, name):
        """Wait until the holder waits for a lock or a queue, and return its client."""

        def waiters():
            return [waiter for each in self.client.names() if each.name == name for waiter in each.waiters]

        assert eventually(waiters)
        return waiters()[0]

    def end_session(self, holder):
        Admin(self.client.address).end_session(holder.session_id)


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def application_for(cluster):
    """Start each host's application on first use. Closing its input ends it."""
    with contextlib.ExitStack() as stack:

        @functools.cache
        def start(host):
            command = [sys.executable, "-m", "tests.contract.application", host, cluster.address]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            application = stack.enter_context(
                subprocess.Popen(command, cwd=ROOT, text=True, process_group=0, **pipes)
            )
            assert application.stdout.readline() == "ready\n"
            return application

        yield start


@pytest.fixture
def cell(cluster, application_for, route):
    application = application_for(route[0])
    with Client(
        cluster.address, namespace=uuid.uuid4().hex, session_ttl="5m", set_as_default=False
    ) as client:
        cell = Cell(application, route, client)
        yield cell
    if cell.is_running:  # the test has failed, and this holder's outcome must not reach the next test
        os.killpg(application.pid, signal.SIGKILL)  # with its workers
        application_for.cache_clear()


@every_route("exclusion")
def test_holders_exclude_each_other_and_tokens_grow(cell):
    with cell.outer:
        earlier = cell.outer.fence
        cell.start("exclusion")
        cell.waiter_of("outer")
        assert cell.data.get(default=None) is None
    assert cell.data.get(WAIT) == "inside"
    assert not cell.outer.acquire(blocking=False)
    fence, has_second_handle_acquired = cell.outcome()
    assert has_second_handle_acquired is False
    with cell.outer.hold(timeout=0):
        assert earlier < fence < cell.outer.fence


@every_route("exclusion")
def test_objects_stay_in_their_namespace(cell, cluster):
    with Client(cluster.address, set_as_default=False) as outsider, Lock("outer", outsider):
        cell.start("exclusion")
        assert cell.data.get(WAIT) == "inside"
        assert cell.outer.locked()
        assert Variable("data", outsider).get(default=None) is None
        assert len(cell.outcome()) == 2


@every_route("fenced_write")
def test_write_fails_after_the_loss(cell):
    cell.start("fenced_write")
    assert cell.data.get(WAIT) == "held"
    cell.end_session(cell.outer.holder())
    with cell.outer.hold(WAIT):
        cell.data.set("rival's")
        cell.go.set(True)
        assert cell.outcome() == ["LockLost"]
    assert cell.data.get() == "rival's"


@every_route("unfenced_write")
def test_write_passes_after_the_loss_of_a_lock_that_opts_out(cell):
    cell.start("fenced_write", fenced=False)
    assert cell.data.get(WAIT) == "held"
    cell.end_session(cell.outer.holder())
    cell.go.set(True)
    assert cell.outcome() == ["written", "LockLost"]
    assert cell.data.get() == "stale"


@every_route("grouped_job")
def test_grouped_job_cannot_write_after_its_claim_was_taken_back(cell):
    cell.queue.put("paid", group="order")
    cell.start("grouped_job")
    cell.queue.take_back(cell.data.get(WAIT))
    cell.data.set("shipped")
    cell.go.set(True)
    assert cell.outcome() == ["LockLost"]
    assert cell.data.get() == "shipped"


@every_route("wait_for_lock")
def test_holder_that_loses_its_lock_while_waiting_gets_no_other_lock(cell):
    with cell.inner:
        cell.start("wait_for_lock")
        cell.end_session(cell.waiter_of("inner"))
    with cell.outer.hold(WAIT):
        assert cell.outcome() == ["SessionLost"]
    assert not cell.inner.locked()


@every_route("wait_for_item")
def test_holder_that_loses_its_lock_while_waiting_gets_no_item(cell):
    cell.start("wait_for_item")
    cell.end_session(cell.waiter_of("queue"))
    cell.queue.put("order")
    assert cell.outcome() == ["LockLost"]
    assert cell.queue.get(timeout=0) == "order"


@every_route("wait_for_item")
def test_waiter_that_held_nothing_continues_in_a_new_session(cell):
    with cell.outer:
        cell.start("wait_for_item")
        cell.end_session(cell.waiter_of("outer"))
    cell.queue.put("order")
    assert cell.outcome() == ["order"]


@every_route("granted_ttl")
def test_holder_has_the_session_ttl_of_the_application(cell):
    cell.start("granted_ttl")
    assert cell.outcome() == [SESSION_TTL_S]


@every_route("reentry")
def test_rlock_is_reentrant_and_held_until_the_outermost_release(cell):
    cell.start("reentry", kind="RLock")
    assert cell.data.get(WAIT) == "inside"
    assert cell.outer.locked()
    assert cell.outcome() == [True]
    assert not cell.outer.locked()


@every_route("interrupted_acquire")
def test_interrupted_acquire_holds_nothing(cell):
    with cell.inner:
        cell.start("interrupted_acquire")
        assert eventually(lambda: cell.inner.waiters() or cell.data.get(default=None))
        cell.go.set(True)
        assert cell.data.get(WAIT) == "interrupted"
    with cell.inner.hold(WAIT):  # while the holder's session lives
        assert cell.outcome() == [True]


@pytest.mark.parametrize(("page", "sentence"), sorted(set(EXCLUDED.values())))
def test_manual_has_each_exclusion(page, sentence):
    assert sentence in " ".join((ROOT / "docs" / page).read_text("utf-8").split())
