"""Forks that run no `os.register_at_fork` handler, as uWSGI's, and forks in the middle of a call."""

import pytest

from raftcoord import LocalCluster
from tests.support.scripts import run_script

pytestmark = pytest.mark.slow


HEAD = """
    import ctypes, os, signal, sys, threading, time, warnings
    import raftcoord
    from raftcoord.client.process import forking

    warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads
    sys.setswitchinterval(100)  # a request for the GIL must not be pending in the child

    def in_child(function):
        time.sleep(0.2)  # the loop thread becomes idle
        child = ctypes.PyDLL(None).fork()
        if child == 0:
            signal.alarm(60)
            function()
            sys.exit(0)  # runs the exit handlers
        assert os.waitpid(child, 0)[1] == 0
    """
PARENT = """
    client = raftcoord.Client(os.environ["ADDRESS"], session_ttl="10m")
    lock = raftcoord.Lock(f"parent {os.getpid()}")  # a killed script keeps it, which must block no other test
    count, pipeline = raftcoord.Variable("count"), client.pipeline()
    count.set(0)
    lock.acquire()
    session = client.session_id
    """
FIRST_USES = {
    "nothing": "count.set(1)\nin_child(bool)",
    "call": "in_child(lambda: count.add(1))",
    "close": "count.set(1)\nin_child(client.close)",
    "state": "in_child(lambda: client.session_id is None and count.add(1))",
    "pipeline": "in_child(lambda: (pipeline.set(count, 1), pipeline.flush()))",
    "fence": """
        def child():
            try:
                lock.fence
            except raftcoord.LockLost:
                count.add(1)
        in_child(child)
        """,
    "several threads": """
        forking.call_in_child(lambda: (print("handler", file=log), time.sleep(0.1)))
        def child():
            threads = [threading.Thread(target=count.add, args=(1 / 8,)) for _ in range(8)]
            [thread.start() for thread in threads], [thread.join() for thread in threads]
            assert log.getvalue() == "handler\\n"
        log = __import__("io").StringIO()
        in_child(child)
        """,
    "no page": """
        forking._page, forking._is_pid_current = None, b"\\0"  # as on macOS
        in_child(lambda: count.add(1))
        """,
}


@pytest.mark.parametrize("use", FIRST_USES)
def test_child_detects_fork_without_atfork_handlers_on_first_call(cluster: LocalCluster, use: str) -> None:
    check = "print(count.get() == 1, client.session_id == session, lock.locked())"
    assert run_script(HEAD, PARENT, FIRST_USES[use], check, ADDRESS=cluster.address) == "True True True\n"


def test_client_stays_fork_safe_without_uvloops_private_method(cluster: LocalCluster) -> None:
    hide = "import uvloop\nuvloop.Loop._get_backend_id = None"
    check = """
        watched = [descriptor for descriptor, _ in forking._watched.values()]
        selector = raftcoord.sync.loop_thread.loop_thread().loop._selector
        print(count.get(), lock.locked(), selector.fileno() in watched)
        """
    assert (
        run_script(hide, HEAD, PARENT, FIRST_USES["call"], check, ADDRESS=cluster.address) == "1 True True\n"
    )


def test_forked_child_exit_leaves_local_cluster_running() -> None:
    source = """
        with raftcoord.LocalCluster(1) as cluster:
            if (child := ctypes.PyDLL(None).fork()) == 0:
                sys.exit(0)
            os.waitpid(child, 0)
            with raftcoord.Client(cluster.address):
                print(raftcoord.Variable("count").add(1))
        """
    assert run_script(HEAD, source) == "1\n"


def test_call_raises_outcome_unknown_in_child_forked_by_signal_handler(cluster: LocalCluster) -> None:
    source = """
        from raftcoord import Queue, aio  # a fork during the loop thread's import could deadlock

        def fork(*_):
            if child := os.fork():
                os.waitpid(child, 0)
        signal.signal(signal.SIGUSR1, fork)

        async def wait():
            await __import__("asyncio").sleep(0.1)
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
            return await aio.Queue("forked", client=client.aio).get()
        try:
            print(client.run(wait()))
        except raftcoord.OutcomeUnknown as error:
            Queue("forked").put(str(error))
        """
    out = run_script(HEAD, PARENT, source, ADDRESS=cluster.address)
    assert out == "the process forked during the call, which continues in the parent\n"


def test_atfork_handler_registered_before_import_can_use_client(cluster: LocalCluster) -> None:
    early = """
        import os
        os.register_at_fork(after_in_child=lambda: raftcoord.Lock("child").acquire())
        """
    source = """
        if (child := os.fork()) == 0:
            print(raftcoord.Lock("child").locked(), client.session_id != session)
            sys.exit(0)
        assert os.waitpid(child, 0)[1] == 0
        print(raftcoord.Lock("child").locked())
        """
    assert run_script(early, HEAD, PARENT, source, ADDRESS=cluster.address) == "True True\nFalse\n"


@pytest.mark.parametrize("name", ["Queue", "aio"])
def test_child_warns_only_if_forked_in_c_during_lazy_import(name: str) -> None:
    source = f"""
        def pause(event, arguments):
            if event == "import" and arguments[0] == "raftcoord.objects.queue.handles.handle":
                is_importing.set()
                may_continue.wait()

        def use_in_child():
            time.sleep(0.2)  # the thread gives up the GIL
            if (child := ctypes.PyDLL(None).fork()) == 0:
                signal.alarm(10)
                try:
                    print(raftcoord.Claim.__name__)
                except RuntimeWarning as warning:
                    print(warning)
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0

        warnings.simplefilter("error", RuntimeWarning)
        is_importing, may_continue = threading.Event(), threading.Event()
        thread = threading.Thread(target=lambda: raftcoord.{name}, daemon=True)
        sys.addaudithook(pause)
        thread.start()
        is_importing.wait()
        use_in_child(), use_in_child()
        print(raftcoord.ClientState.__name__)  # the parent may import concurrently
        may_continue.set()
        thread.join()
        use_in_child()
        """
    first, second, parent, later = run_script(HEAD, source).splitlines()
    assert first == second
    assert f"forked while another thread was importing raftcoord.{name}, " in first
    assert "`from raftcoord import Client`" in first
    assert (parent, later) == ("ClientState", "Claim")
