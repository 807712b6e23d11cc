"""Under gevent's monkey patching, a greenlet behaves as a thread does, whenever the patch is applied.

The patch cannot be undone, so each test runs a script in a new interpreter.
"""

import textwrap
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftcoord import Client, LocalCluster, Lock
from tests.support.scripts import run_script

pytestmark = pytest.mark.slow

Run = Callable[..., str]

PATCH = "from gevent import monkey; monkey.patch_all()"
IMPORT = "import os, raftcoord; raftcoord.Client, raftcoord.Admin"
CONNECT = """
    address, secret = os.environ["ADDRESS"], os.environ["SECRET"]
    client = raftcoord.Client(address, namespace=os.environ["NAMESPACE"], session_ttl="10m")
    raftcoord.Variable("count").set(0)
    """
ORDERS = {
    "first": (PATCH, IMPORT, CONNECT),
    "after the import": (IMPORT, PATCH, CONNECT),
    "after a call": (IMPORT, CONNECT, PATCH),
}
NAMES = """
    import asyncio, gevent, gevent.event, logging, signal, subprocess, sys, threading, time, warnings
    from raftcoord import Lock, Queue, RLock, Variable

    warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads

    def together(*functions):
        return [each.value for each in gevent.joinall([*map(gevent.spawn, functions)], raise_error=True)]

    def until(condition):
        while not condition():
            gevent.sleep(0.005)
    """
in_every_order = pytest.mark.parametrize("order", ORDERS)


@pytest.fixture(scope="module")
def replica() -> Iterator[LocalCluster]:
    with LocalCluster(1) as cluster:
        yield cluster


@pytest.fixture
def namespace() -> str:
    return uuid.uuid4().hex


@pytest.fixture
def run(replica: LocalCluster, namespace: str) -> Run:
    """Run a script that has a client. Like any output on stderr, a `MonkeyPatchWarning` fails the test."""

    def run(source: str, order: str | tuple[str, ...] = "first", status: int = 0) -> str:
        head = ORDERS[order] if isinstance(order, str) else order
        environment = {"ADDRESS": replica.address, "SECRET": replica.secret, "NAMESPACE": namespace}
        return run_script(*head, NAMES, source, status=status, **environment)

    return run


TAKE_TURNS = """
    lock, count = RLock("turns"), Variable("count")
    def add():
        with lock, lock:
            value = count.get()
            gevent.sleep(0.001)
            count.set(value + 1)
    together(*[add] * 30)
    print(count.get())
    """


@in_every_order
def test_lock_excludes_greenlets_and_gevent_hub_goes_idle(run: Run, order: str) -> None:
    assert run(TAKE_TURNS + "print(gevent.wait(timeout=60))", order) == "30\nTrue\n"


def test_get_of_prefetched_topic_message_lets_other_greenlets_run(run: Run) -> None:
    script = """
        raftcoord.Pub("log").put_many(range(100))
        sub = raftcoord.Sub("log", "start")
        sub.get()
        other = gevent.spawn(lambda: None)
        print(any(sub.get() and other.dead for _ in range(99)))
        """
    assert run(script) == "True\n"


def test_greenlets_are_separate_lock_owners_without_thread_patch(run: Run) -> None:
    head = ("from gevent import monkey; monkey.patch_all(thread=False)", IMPORT)
    log = "import logging, sys; logging.basicConfig(stream=sys.stdout, format='%(message).26s')"
    assert run(TAKE_TURNS, (*head, log, CONNECT)) == "gevent_threads_not_patched\n30\n"


def test_lock_excludes_greenlets_of_another_native_thread(run: Run) -> None:
    source = f"gevent.get_hub().threadpool.apply(exec, ({textwrap.dedent(TAKE_TURNS)!r}, globals()))"
    assert run(source) == "30\n"


@in_every_order
def test_other_greenlet_can_release_rlock_only_after_owner_finishes(run: Run, order: str) -> None:
    source = """
        lock = RLock("lock")
        for start in gevent.spawn, lambda f: (thread := threading.Thread(target=f), thread.start())[0]:
            for _ in range(20):
                start(lock.acquire).join()
                lock.release()
        def release():
            try:
                lock.release()
            except raftcoord.NotHolder:
                print("refused")
        with lock:
            together(release)
        holder = gevent.spawn(lambda: (lock.acquire(), gevent.sleep(600)))
        until(lock.locked)
        release()
        """
    assert run(source, order) == "refused\nrefused\n"


def test_gevent_timeout_or_kill_leaks_no_lock_or_item(run: Run) -> None:
    source = """
        lock, jobs = Lock("lock"), Queue("jobs")
        def hold():
            while True:
                with lock:
                    pass
        for step in range(100):
            worker = gevent.spawn(hold)
            with gevent.Timeout(step / 20_000, False):
                hold()
            worker.kill()
            assert lock.acquire(timeout=60)
            lock.release()
        with gevent.Timeout(0.05, False):
            jobs.get()
        waiter = gevent.spawn(jobs.claim)
        gevent.sleep(0.05)
        waiter.kill()
        jobs.put("kept")
        print(jobs.get(timeout=60))
        """
    assert run(source) == "kept\n"


def test_busy_greenlet_does_not_block_session_keepalives(run: Run) -> None:
    source = """
        with raftcoord.Client(address, session_ttl=2), Lock("busy") as lock:
            end = time.monotonic() + 4
            while time.monotonic() < end:
                monkey.get_original("time", "sleep")(0.1)  # never yields to the hub
            print(lock.fence > 0, lock.locked())
        """
    assert run(source) == "True True\n"


@in_every_order
def test_callbacks_and_log_handlers_run_in_main_thread_greenlets(run: Run, order: str) -> None:
    source = """
        seen, done = {}, gevent.event.Event()
        def see(what):
            gevent.sleep(0.01)
            if not done.is_set():
                Variable("seen").set(what)
            seen[what] = threading.get_native_id() == main
            if {"on_lost", "listener", "session_lost"} <= seen.keys():
                done.set()

        class Handler(logging.Handler):
            def emit(self, record):
                see(record.getMessage().split()[0])

        main = threading.get_native_id()
        logging.getLogger().addHandler(Handler())
        client.add_listener(lambda state: see("listener"))
        Lock("lock", on_lost=lambda: see("on_lost")).acquire()
        admin, session = raftcoord.Admin(address, secret=secret), client.session_id
        client.run(asyncio.to_thread(admin.end_session, session))
        done.wait()  # raises LoopExit if nothing keeps the hub running
        print(set(seen.values()))
        client.close()
        print(gevent.wait(timeout=60))
        """
    assert run(source, order) == "{True}\nTrue\n"


def test_gevent_hub_waits_for_pending_callback_and_coroutine(run: Run) -> None:
    source = """
        from raftcoord.sync.loop_thread import loop_thread, stop_loop_thread, submit
        print(submit(asyncio.sleep(0.1, "result")).result(), gevent.wait(timeout=60))
        called, thread = gevent.event.Event(), loop_thread()
        async def callback():
            await asyncio.sleep(0.001)
            called.set()
        client.add_listener(bool)
        thread.loop.call_soon_threadsafe(thread.loop.call_later, 0.1, thread.run_callback, callback)
        print(called.wait())
        client.close()
        print(stop_loop_thread())
        """
    assert run(source) == "result True\nTrue\nTrue\n"


@in_every_order
def test_greenlets_and_threads_inherit_scoped_default_client(run: Run, order: str) -> None:
    source = """
        def request(name):
            with raftcoord.Client(address, namespace=name):
                gevent.sleep(0.05)
                found = together(lambda: raftcoord.get_client().namespace)
                thread = threading.Thread(target=lambda: found.append(raftcoord.get_client().namespace))
                thread.start(), thread.join()
                return "".join(found)
        print(*sorted(together(*(lambda name=name: request(name) for name in "abc"))))
        """
    assert run(source, order) == "aa bb cc\n"


@in_every_order
def test_process_exits_silently_while_greenlets_hold_locks_and_wait(
    run: Run, replica: LocalCluster, namespace: str, order: str
) -> None:
    source = """
        lock = Lock("lock")
        def hold():
            with lock:
                gevent.sleep(600)
        def poll():
            while True:
                Variable("count").get()
        for function in [hold, poll] * 5:
            gevent.spawn(function), gevent.spawn_raw(function)
            threading.Thread(target=function, daemon=True).start()
        until(lock.locked)
        sys.exit(7)
        """
    # This handler runs after ours, and lets the greenlets find that their calls have failed.
    late = "import atexit; atexit.register(lambda: (gevent.sleep(0.1), print('exited')))"
    assert run(source, (late, *ORDERS[order]), status=7) == "exited\n"
    with Client(replica.address, namespace=namespace):
        assert not Lock("lock").locked()


@in_every_order
def test_gevent_forked_child_opens_own_session_and_drops_parent_calls(run: Run, order: str) -> None:
    source = """
        waiter, session = gevent.spawn(Queue("jobs").get), client.session_id
        with Lock("lock") as lock:
            subprocess.run(["true"], check=True)
            if (child := os.fork()) == 0:
                Queue("jobs").put(client.session_id != session and not lock.acquire(blocking=False))
                gevent.sleep(0.1)
                os._exit(waiter.ready())
            print(os.waitpid(child, 0)[1], waiter.get())
        """
    assert run(source, order) == "0 True\n"


def test_gevent_calls_complete_in_both_processes_after_c_level_fork(run: Run) -> None:
    source = """
        sys.setswitchinterval(100)  # a request for the GIL must not be pending in the child
        gevent.sleep(0.2)
        child = __import__("ctypes").PyDLL(None).fork()
        signal.alarm(100)
        for _ in range(100):
            Variable("count").add(1)
        if child == 0:
            os._exit(0)
        print(monkey.get_original("os", "waitpid")(child, 0)[1], Variable("count").get())
        """
    assert run(source) == "0 200\n"


def test_gevent_can_patch_thread_pools_after_loop_thread_starts(run: Run) -> None:
    source = """
        from concurrent.futures import ThreadPoolExecutor
        Variable("count").get()
        print(together(*[lambda: ThreadPoolExecutor(1).submit(int).result()] * 2))
        """
    assert run(source, "after a call") == "[0, 0]\n"


def test_signal_handler_in_gevent_hub_can_use_client(run: Run) -> None:
    source = """
        def handle(*_):
            try:
                lock.release()
            except raftcoord.NotHolder:
                Queue("jobs").put("not the holder")
        signal.signal(signal.SIGALRM, handle)
        with RLock("lock") as lock:
            gevent.spawn_later(0.1, signal.setitimer, signal.ITIMER_REAL, 0.2)
            print(Queue("jobs").get())
        """
    assert run(source) == "not the holder\n"


def test_tls_works_before_and_after_gevent_patch() -> None:
    use = """
        admin = raftcoord.Admin(cluster.address, secret=cluster.secret)
        token = admin.add_token(os.urandom(8).hex(), write=["*"])
        with raftcoord.Client(cluster.address.replace("127.0.0.1", "localhost"), token=token):
            print(raftcoord.Lock("tls").locked())
        """
    assert run_script(IMPORT, "cluster = raftcoord.LocalCluster(1)", use, PATCH, use) == "False\nFalse\n"


@in_every_order
def test_asyncio_to_thread_works_on_client_loop_under_gevent(run: Run, order: str) -> None:
    source = """
        async def work():
            return await asyncio.gather(
                *(asyncio.to_thread(lambda n: (time.sleep(0.01), 1 // n)[1], n) for n in [0] + [1] * 50),
                return_exceptions=True,
            )
        error, *results = client.run(work())
        print(type(error).__name__, sum(results))
        """
    assert run(source, order) == "ZeroDivisionError 50\n"


@pytest.mark.parametrize("is_imported_first", [True, False])
def test_greenlets_share_one_private_cluster(tmp_path: Path, is_imported_first: bool) -> None:
    early = """
        import functools, raftcoord
        from raftcoord.local import local_cluster, shared_cluster
        local_cluster.LocalCluster = functools.partial(raftcoord.LocalCluster, 1)
        shared_cluster.print = lambda *args, **options: print("started")
        """
    source = """
        def add():
            with raftcoord.Client():
                return Variable("count").add(1)
        print(sorted(together(add, add)))
        """
    head = (early, PATCH) if is_imported_first else (PATCH, early)
    assert run_script(*head, NAMES, source, TMPDIR=str(tmp_path)) == "started\n[1, 2]\n"


def test_greenlets_process_each_item_once_across_leader_failover() -> None:
    source = """
        with raftcoord.LocalCluster(3) as cluster, raftcoord.Client(cluster.address):
            jobs, lock, handled = Queue("jobs"), Lock("lock"), []
            jobs.put_many(range(600))
            def work():
                for _ in range(3):
                    with jobs.claim() as claim, lock:
                        count = len(handled)
                        gevent.sleep(0)
                        assert len(handled) == count
                        handled.append(claim.value)
            def kill(leader=cluster.leader()):
                until(lambda: len(handled) > 100)
                cluster.kill(leader)
            together(kill, *[work] * 200)
            print(sorted(handled) == [*range(600)], jobs.unfinished())
        """
    assert run_script(PATCH, IMPORT, NAMES, source) == "True 0\n"
