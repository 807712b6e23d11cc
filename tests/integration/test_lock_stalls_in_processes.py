"""Stall reports with real threads, greenlets, event loops, forks, tokens and Dask tasks.

Each test runs a script in a new interpreter, in which a stall takes a fraction of a second.
"""

import uuid
from collections.abc import Callable, Iterator

import pytest

from raftcoord import Admin, LocalCluster
from tests.support.scripts import run_script

pytestmark = pytest.mark.slow

Run = Callable[..., str]

SETUP = """
    import asyncio, logging, os, threading, time, warnings
    import raftcoord
    from raftcoord import CallTimeout, Client, Lock, aio
    from raftcoord.client.session import holder_lookups, stall_monitor
    from raftcoord.protocol import stalls

    warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads
    stalls.STALLED_AFTER_S = stall_monitor.STALLED_AFTER_S = holder_lookups.REUSED_FOR_S = 0.2
    stall_monitor.SAMPLE_EVERY_S = 0
    holder_lookups.NOTE_TIMEOUT_S = 60
    lines = []

    class Collect(logging.Handler):
        def emit(self, record):
            lines.append(record.getMessage())

    logging.getLogger("raftcoord").addHandler(Collect(logging.WARNING))

    def logged(event):
        while not (found := [line for line in lines if line.startswith(event)]):
            time.sleep(0.01)
        return found[0]

    def in_thread(function, name=None):
        thread = threading.Thread(target=function, name=name, daemon=True)
        thread.start()
        return thread

    def wait_for(lock):
        try:
            lock.acquire()
        except raftcoord.RaftcoordError:
            pass  # the client closes at exit
    """


@pytest.fixture(scope="module")
def replica() -> Iterator[LocalCluster]:
    with LocalCluster(1) as cluster:
        yield cluster


@pytest.fixture
def run(replica: LocalCluster) -> Run:
    def run(source: str, first: str = "", **environment: str) -> str:
        defaults = {"RAFTCOORD_ADDRESS": replica.address, "RAFTCOORD_NAMESPACE": uuid.uuid4().hex}
        return run_script(first, SETUP, source, **defaults | environment)

    return run


@pytest.mark.parametrize(
    "first", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"]
)
def test_threads_are_named_in_lock_reports_and_timeouts_name_the_holder(run: Run, first: str) -> None:
    source = """
        exporter, web = Client(name="exporter"), Client(name="web")
        seats = raftcoord.Semaphore(2, "seats", exporter)
        in_thread(seats.acquire, "leaky").join()
        seats.acquire()
        seats = raftcoord.Semaphore(2, "seats", web)
        in_thread(lambda: wait_for(seats))
        try:
            with seats.hold(timeout=1):
                pass
        except CallTimeout as error:
            assert "held by 'exporter'" in error.__notes__[0]
            print(error)
        assert "held by 'exporter'" in logged("long_wait")
        print(logged("long_hold"))
        """
    held, line = run(source, first).splitlines()
    assert held == "semaphore 'seats' was not acquired within 1 s"
    assert "acquired_by='thread leaky, which has ended; thread MainThread' waiting=" in line


def test_event_loop_with_a_borrowed_session_reports_lock_stalls(run: Run) -> None:
    source = """
        async def main():
            asyncio.current_task().set_name("export")
            async with aio.Lock("ledger"):
                try:
                    async with aio.Lock("ledger").hold(timeout=1):
                        pass
                except CallTimeout as error:
                    print(type(aio.get_client().core).__name__, *error.__notes__)
                waiter = asyncio.ensure_future(aio.Lock("ledger").acquire())
                print(await asyncio.to_thread(logged, "long_hold"))
                waiter.cancel()

        in_thread(lambda: asyncio.run(main())).join()
        """
    note, line = run(source).splitlines()
    assert note.startswith("RelayedCore lock ")
    assert "acquired_by='task export'" in line


def test_forked_child_reports_its_own_wait_and_not_the_lock_of_its_parent(run: Run) -> None:
    source = """
        client = Client()
        Lock("ledger").acquire()
        parent, (ready, done) = client.name, os.pipe()
        if not (pid := os.fork()):
            in_thread(lambda: wait_for(Lock("ledger")))
            print(parent in logged("long_wait"), len(lines), client.name)
            os.write(done, b".")
            time.sleep(60)  # until the parent has seen this wait
        line = logged("long_hold")
        os.read(ready, 1)
        os.kill(pid, 9)
        print(line)
        """
    child, line = run(source).splitlines()
    names_parent, line_count, name = child.split()
    assert (names_parent, line_count) == ("True", "1")
    assert name in line.partition("waiters=")[2]


def test_token_for_one_lock_gets_its_reports(run: Run) -> None:
    source = """
        exporter, web = Client(name="exporter"), Client(name="web")
        Lock("ledger", exporter).acquire()
        in_thread(lambda: wait_for(Lock("ledger", web)))
        print(logged("long_wait"), logged("long_hold"), len(lines))
        """
    with LocalCluster(1) as cluster:
        token = Admin(cluster.address, secret=cluster.secret).add_token("worker", write=["shop/ledger"])
        output = run(
            source, RAFTCOORD_ADDRESS=cluster.address, RAFTCOORD_TOKEN=token, RAFTCOORD_NAMESPACE="shop"
        )
    assert "held by 'exporter'" in output
    assert "waiters=\"'web'" in output
    assert output.endswith(" 2\n")


def test_dask_tasks_are_named_in_lock_reports(run: Run) -> None:
    source = """
        import distributed
        import raftcoord.dask

        def take(hangs):
            raftcoord.dask.Semaphore(2, "seats").acquire()
            if hangs:
                raftcoord.dask.Event("taken").set()
                time.sleep(600)

        options = {"processes": False, "n_workers": 1, "threads_per_worker": 1, "silence_logs": 50}
        with distributed.Client(dashboard_address="127.0.0.1:0", **options) as client:
            client.register_plugin(raftcoord.dask.RaftcoordPlugin(os.environ["RAFTCOORD_ADDRESS"]))
            client.submit(take, False, key="leaky-1").result()
            hung = client.submit(take, True, key="hung-2")
            raftcoord.dask.Event("taken").wait()
            in_thread(lambda: wait_for(raftcoord.dask.Semaphore(2, "seats")))
            print(logged("long_hold"))
            os._exit(0)
        """
    assert "acquired_by='Dask task leaky-1, which has ended; Dask task hung-2'" in run(
        source, RAFTCOORD_NAMESPACE=""
    )
