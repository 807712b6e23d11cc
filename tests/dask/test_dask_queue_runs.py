"""What a redirected queue's `close` leaves for the next run in an explicit namespace."""

import contextlib
import logging
import pickle
import subprocess
import sys

import dask.config
import pytest
from distributed import Queue

from raftcoord import dask as ours
from raftcoord.dask import RaftcoordPlugin, queue_shares
from tests.dask.dask_world import dask_client
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def run(raftcoord_cluster, name):
    """Return a function that starts a run: a new scheduler with the same namespace."""
    return lambda workers=0: dask_client(
        RaftcoordPlugin(raftcoord_cluster, namespace=name, redirect=True), workers
    )


def sizes(*names):
    return [ours.Queue(name).qsize() for name in names]


def put_in_task(client, queue):
    client.submit(lambda: (Queue(queue) if isinstance(queue, str) else queue).put(1), pure=False).result()


def logged(caplog, event):
    """Return the number of items that each record of `event` reports, by queue name."""
    return {each.args[0][1]: each.args[1] for each in caplog.records if each.getMessage().startswith(event)}


def test_shutdown_finishes_only_closes_that_nothing_contradicts(run, caplog):
    with run(workers=1) as client:
        passed, by_name, reopened = Queue("passed"), Queue("by name"), Queue("reopened")
        for queue in (passed, "by name", reopened, "never closed"):
            put_in_task(client, queue)
        for each in ("left open", "reset at the end"):
            Queue(each).put(1)
        monitor = Queue("left open")
        for queue in (monitor, passed, by_name, reopened):
            queue.qsize(), queue.close()
        Queue("reset at the end").close()
        put_in_task(client, "reopened")
        assert sizes("passed", "by name") == [1, 1]
        caplog.clear()
    assert sizes("passed", "by name", "reset at the end") == [0, 0, 0]
    assert sizes("reopened", "never closed", "left open") == [2, 1, 1]
    assert logged(caplog, "dask_queue_kept").keys() >= {"reopened", "left open"}
    assert "never closed" not in caplog.text
    assert logged(caplog, "dask_queue_removed") == {"passed": 1, "by name": 1, "reset at the end": 1}


@pytest.fixture
def long_lived(raftcoord_cluster, name):
    """Like `run`, but the scheduler's preload registers the plugin."""

    @contextlib.contextmanager
    def start(workers=0):
        config = {f"distributed.{each}.preload": ["raftcoord.dask"] for each in ("scheduler", "client")}
        config |= {"raftcoord.addresses": raftcoord_cluster.address, "raftcoord.namespace": name}
        with dask.config.set(config | {"raftcoord.redirect": True}), dask_client(workers=workers) as client:
            yield client

    return start


def test_restarts_of_a_long_lived_scheduler_and_idle_producers_keep_the_backlog(long_lived):
    with long_lived(workers=1) as client:
        passed = Queue("passed")
        put_in_task(client, passed), put_in_task(client, "by name"), Queue("left open").put(1)
        for queue in (passed, Queue("by name")):
            queue.qsize(), queue.close()
    for _ in range(2):
        with long_lived():
            for each in ("passed", "by name", "left open"):
                Queue(each).close()
                assert sizes(each) == [1]


def test_close_logs_kept_items_once_if_the_program_does_not_own_the_scheduler(long_lived, caplog):
    for expected in ({"passed": 1, "by name": 1}, {"of the first run": 1}):
        with long_lived(workers=1) as client:
            caplog.clear()
            drained, passed = Queue("drained"), Queue("passed")
            for queue in (drained, passed, "by name"):
                put_in_task(client, queue)
            drained.get()
            closing = [drained, passed, Queue("by name")]
            if "passed" in expected:
                ours.Queue("of the first run").put(1)
            else:
                closing.append(Queue("of the first run"))
            for queue in closing:
                queue.qsize(), queue.close()
            eventually(lambda expected=expected: logged(caplog, "dask_queue_kept").keys() >= expected.keys())
        assert logged(caplog, "dask_queue_kept") == expected


def test_stored_left_open_count_keeps_the_backlog_of_a_long_lived_scheduler(run, long_lived):
    with run():  # stores the count that every clean shutdown of 0.9.x stored
        Queue("backlog").put(1), Queue("drained").qsize()
    with long_lived():
        for each in ("backlog", "drained"):
            Queue(each).close()
            producer = Queue(each)
            producer.put(2), producer.close()
        assert sizes("backlog", "drained") == [2, 1]


def test_each_removal_of_items_is_logged(raftcoord_cluster, caplog):
    with dask_client(RaftcoordPlugin(raftcoord_cluster, redirect=True), workers=0):
        caplog.set_level(logging.INFO, "raftcoord")  # a starting Dask cluster raises the handler's level
        Queue("empty").close(), Queue("empty and open", maxsize=1), Queue("temporary").put(1)
        for queue in (Queue("last handle"), ours.Queue("imported")):
            queue.put(1), queue.put(2), queue.close()
    expected = {"last handle": 2, "imported": 2, "temporary": 1}
    eventually(lambda: len(logged(caplog, "dask_queue_removed")) == len(expected))
    assert logged(caplog, "dask_queue_removed") == expected


def test_only_an_unused_handle_of_a_client_resets_an_earlier_runs_queue(run, caplog):
    with run():
        Queue("x").put(1)
        Queue("x").put(2)
    with run(workers=1) as client:
        client.submit(lambda: Queue("x").close()).result()
        used = Queue("x")
        used.qsize(), used.close()
        assert sizes("x") == [2]
    assert "dask_queue_kept" in caplog.text
    with run():
        Queue("x").close()
        assert sizes("x") == [0]


def test_reset_and_shutdown_spare_live_handles(run, caplog):
    with run() as other:
        Queue("of another scheduler", other).put(1)
        with run():
            survivor, original = Queue("survivor"), Queue("copied")
            copy = pickle.loads(pickle.dumps(original))  # noqa: S301 - trusted data
            survivor.put(1), copy.put(1), original.close()
        with run():
            for each in ("survivor", "copied", "of another scheduler"):
                caplog.clear()
                Queue(each).close()
                assert sizes(each) == [1]
                assert eventually(lambda: "raftcoord.dask.Queue(name).delete()" in caplog.text)
            del survivor
            Queue("survivor").close()
            assert sizes("survivor") == [0]


def test_shares_that_a_scheduler_was_not_told_of_keep_the_items(run, monkeypatch):
    with run():
        with monkeypatch.context() as crash:  # like a handle of release 0.8.0
            crash.setattr(queue_shares.Share, "_drop", queue_shares.Share._take)
            Queue("x").put(1)
        closed = Queue("x")
        pickle.dumps(closed), closed.close()
    with run():
        Queue("x").close()
        assert sizes("x") == [1]


PROGRAM = """
import sys
from distributed import Client, Queue
from raftcoord.dask import RaftcoordPlugin

with Client(processes=False, n_workers=0, dashboard_address="127.0.0.1:0") as client:
    client.register_plugin(RaftcoordPlugin(sys.argv[1], namespace=sys.argv[2], redirect=True))
    queue = Queue("x")
    queue.put(1)
"""


def test_handle_that_lives_until_its_process_exits_allows_a_reset(run, raftcoord_cluster, name):
    subprocess.run([sys.executable, "-c", PROGRAM, raftcoord_cluster.address, name], check=True)
    with run():
        assert sizes("x") == [1]
        Queue("x").close()
        assert sizes("x") == [0]


def test_reset_that_spares_an_uncounted_handle_logs_the_remedy(run, caplog):
    with run():
        ours.Queue("x").put(1)
        Queue("x").close()
        assert sizes("x") == [1]
        assert eventually(lambda: "dask_queue_kept" in caplog.text)


def test_close_of_an_earlier_queue_does_not_remove_its_successor(run):
    with run(workers=1) as client:
        for each in (Queue("x"), Queue("x")):
            each.close()
        put_in_task(client, "x")
    assert sizes("x") == [1]
