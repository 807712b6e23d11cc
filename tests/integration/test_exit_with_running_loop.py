"""The loop thread serves every exit handler at full speed, and does not crash the process afterwards."""

import pytest

from tests.support.scripts import run_script

# A uvloop callback crashes the process if it comes after finalization, and none came during it.
SLOW_END = """
    import asyncio, atexit, ctypes, gc, logging, threading, time

    libc = ctypes.CDLL(None)
    libc.__cxa_atexit(libc.usleep, ctypes.c_void_p(1_200_000), None)  # like a large library's destructor
    atexit.register(gc.freeze)  # keeps finalization short
    atexit.register(time.sleep, 0.1)  # the loop falls asleep
    logging.disable()
    """
PROGRAMS = {
    "daemon leader": """
        import raftcoord

        def lead():
            with raftcoord.Election("exits while leading"):
                is_leading.set()
                threading.Event().wait()

        raftcoord.Client(session_ttl="1m")
        is_leading = threading.Event()
        threading.Thread(target=lead, daemon=True).start()
        is_leading.wait()
        """,
    "session pool": """
        from raftcoord import aio

        async def view():
            await aio.Variable().add()

        asyncio.run(view()), asyncio.run(view())  # the second loop borrows its session
        """,
    "first use in the last exit handler": """
        @atexit.register
        def report():
            raftcoord.Variable().add()

        import raftcoord
        """,
}


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_process_does_not_crash_after_finalization(cluster, program):
    run_script(SLOW_END, PROGRAMS[program], RAFTCOORD_ADDRESS=cluster.address)


COUNT_POLLS = """
    import asyncio, atexit, threading, time

    polls = []
    threading.setprofile(lambda frame, *_: frame.f_code.co_name == "_poll" and polls.append(1))

    @atexit.register  # before the import, so that it runs last
    def report():
        call(asyncio.sleep(0))
        polls.clear()
        call(asyncio.sleep(0))
        print("polls" if polls else "blocks")

    from raftcoord import Client
    from raftcoord.sync.loop_thread import call, loop_thread

    loop = loop_thread().loop
    """


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("atexit._run_exitfuncs(), report()", ["blocks", "polls"]),
        ("atexit._clear(), report()", ["blocks"]),  # as in a `multiprocessing` worker
    ],
)
def test_loop_polls_only_after_the_last_exit_handler_and_still_serves_calls(source, expected):
    assert run_script(COUNT_POLLS, source).split() == expected


def test_exit_waits_for_a_loop_thread_that_wakes_late():
    source = """
        atexit.unregister(report)
        loop.call_soon_threadsafe(time.sleep, 0.05)
        loop.call_soon_threadsafe(print, "awake")
        """
    patient = "import sys; sys.modules[call.__module__]._EXIT_WAKE_S_MAX = 600"
    assert run_script(COUNT_POLLS, patient, source) == "awake\n"


@pytest.mark.slow
def test_process_without_a_free_file_descriptor_exits_normally(cluster):
    source = """
        import contextlib, os, resource, time, raftcoord

        class SlowFinalizer:
            def __del__(self, sleep=time.sleep, write=os.write):
                sleep(0.2)
                write(1, b"finalized")

        with raftcoord.Client():
            raftcoord.Variable().add()
        finalizer = SlowFinalizer()
        resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
        with contextlib.suppress(OSError):
            while True:
                os.dup(1)
        """
    assert run_script(source, RAFTCOORD_ADDRESS=cluster.address) == "finalized"
