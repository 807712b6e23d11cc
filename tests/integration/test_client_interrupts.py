"""Interrupts, interpreter exit and reentrant calls from signal handlers leave nothing held."""

import subprocess
import sys

import pytest

import raftcoord
from raftcoord.local.local_cluster import LocalCluster

pytestmark = pytest.mark.slow


BLOCKS = """
import os, signal, sys, threading, time, traceback
import raftcoord
from raftcoord.sync.loop_thread import loop_thread

signal.signal(signal.SIGINT, signal.default_int_handler)
client = raftcoord.Client(sys.argv[1])
queue, lock = raftcoord.Queue("interrupted blocks"), raftcoord.Lock("interrupted blocks")
queue.put("item")

def is_leaving_block():
    stack = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident])
    return any(frame.f_code.co_name == "__exit__" for frame, _ in stack)

def interrupt():  # blocks the event loop thread, so that leaving the block has to wait
    deadline = time.monotonic() + 30  # an `__exit__` that does not wait may never be seen
    while not is_leaving_block() and time.monotonic() < deadline:
        time.sleep(0.001)
    time.sleep(0.1)
    os.kill(os.getpid(), signal.SIGINT)
    time.sleep(0.1)

for block in lock, queue.claim():
    try:
        with block:
            loop_thread().loop.call_soon_threadsafe(interrupt)
    except KeyboardInterrupt:
        print("interrupted")
print(lock.acquire(timeout="60s"))
lock.release()
for _ in range(5):
    try:
        threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT)).start()
        while True:
            with lock:
                pass
    except KeyboardInterrupt:
        pass
print(lock.acquire(timeout="60s"))
client.close()  # an item that is still claimed returns to the queue
with raftcoord.Client(sys.argv[1]):
    print(raftcoord.Queue(queue.name).qsize())
"""


def test_interrupt_at_with_block_exit_still_releases_everything(cluster: LocalCluster) -> None:
    run = subprocess.run([sys.executable, "-c", BLOCKS, cluster.address], capture_output=True, text=True)
    assert (run.stdout, run.stderr) == ("interrupted\ninterrupted\nTrue\nTrue\n0\n", "")


NEXT_BLOCK = """
import asyncio, contextlib, os, signal, sys, time
import raftcoord
from raftcoord.client.lease_handle import LeaseHandle
from raftcoord.sync.loop_thread import loop_thread

signal.signal(signal.SIGINT, signal.default_int_handler)
client = raftcoord.Client(sys.argv[1])
kind = sys.argv[2]
lock = getattr(raftcoord, kind)(name=f"next block of a {kind}")

async def exit_slowly(*arguments, exit=LeaseHandle._exit):  # on a busy machine, the next grant arrives first
    try:
        await exit(*arguments)
    except asyncio.CancelledError:
        await asyncio.sleep(0.2)
        raise

def interrupt():  # blocks the event loop thread until the next block has queued its call
    time.sleep(0.1)
    os.kill(os.getpid(), signal.SIGINT)
    time.sleep(0.1)

def stall():  # lets the exit queue its call behind `interrupt`, for the same iteration of the event loop
    loop_thread().loop.call_soon(interrupt)
    time.sleep(0.1)

LeaseHandle._exit = exit_slowly
with lock if kind == "RLock" else contextlib.nullcontext():
    with contextlib.suppress(KeyboardInterrupt), lock:
        loop_thread().loop.call_soon_threadsafe(stall)
        time.sleep(0.02)
    with lock:
        time.sleep(0.5)
    print("released")
"""


@pytest.mark.parametrize("kind", ["Lock", "RLock", "Semaphore"])
def test_cleanup_after_an_interrupt_leaves_the_next_block_its_grant(cluster: LocalCluster, kind: str) -> None:
    command = [sys.executable, "-c", NEXT_BLOCK, cluster.address, kind]
    run = subprocess.run(command, capture_output=True, text=True)
    assert (run.stdout, run.stderr) == ("released\n", "")


STREAMED_RESPONSE = """
import contextvars, gc, sys
import raftcoord

client = raftcoord.Client(sys.argv[1])
lock, request = raftcoord.Lock("streamed response"), contextvars.ContextVar("request")

def rows():
    with lock:
        yield

gc.disable()
print(lock.locked())
body = rows()
token = request.set(body)
next(body)
request.reset(token)
print(lock.locked())
del body
print(lock.locked())
"""


def test_generator_in_a_context_variable_releases_its_lock_when_dropped(cluster: LocalCluster) -> None:
    command = [sys.executable, "-c", STREAMED_RESPONSE, cluster.address]
    run = subprocess.run(command, capture_output=True, text=True)
    assert (run.stdout, run.stderr) == ("False\nTrue\nFalse\n", "")


# Each signal handler interrupts a call on its own thread.
HANDLER = """
import signal, sys, time
import raftcoord

client = raftcoord.Client(sys.argv[1])
beats, calls = 0, raftcoord.Variable("calls")


def beat(*_):
    global beats
    signal.setitimer(signal.ITIMER_REAL, 0)  # a nested handler would deadlock on the lock below
    with raftcoord.Lock("beat"):
        raftcoord.Variable("beats").add()
    beats += 1


signal.signal(signal.SIGALRM, beat)
n = 0
while beats < 100:
    n += 1
    signal.setitimer(signal.ITIMER_REAL, 0.0001 + n % 40 * 0.00005)
    calls.add()
signal.setitimer(signal.ITIMER_REAL, 0)
print(raftcoord.Variable("beats").get() == beats, calls.get() == n)
"""


def run(program: str, *arguments: str) -> tuple[str, str]:
    """Run a program to completion, and return its stdout and stderr."""
    command = [sys.executable, "-c", program, *arguments]
    process = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120)
    return process.stdout, process.stderr


def test_signal_handler_can_use_client_during_another_call(cluster: LocalCluster) -> None:
    assert run(HANDLER, cluster.address) == ("True True\n", "")


AT_EXIT = {
    "a generator in a block": """
def steps():
    with raftcoord.Lock("exit"):
        yield
generator = steps()
next(generator)
""",
    "a lock released in __del__": """
class Job:
    def __init__(self):
        self.lock = raftcoord.Lock("exit")
        self.lock.acquire()
    def __del__(self):
        self.lock.release()
job = Job()
""",
    "a callback that waits": """
import threading
began = threading.Event()
def wait(state):
    began.set()
    raftcoord.Queue("never").get()
raftcoord.get_client().add_listener(wait)
raftcoord.get_client().connect()
began.wait()
""",
    "a client that was never used": "",
}


@pytest.mark.parametrize("case", AT_EXIT)
def test_interpreter_exit_is_silent_and_releases_held_locks(cluster: LocalCluster, case: str) -> None:
    # A slow exit handler runs after the clients are closed, while other threads keep running.
    begin = "import atexit, time; atexit.register(time.sleep, 0.2); import raftcoord, sys"
    program = f"{begin}\nraftcoord.Client(sys.argv[1], session_ttl='1h')\n{AT_EXIT[case]}"
    assert run(program, cluster.address) == ("", "")
    with raftcoord.Client(cluster.address, set_as_default=False) as client:
        assert raftcoord.Lock("exit", client).acquire(timeout="60s")


MISSED_SIGNAL = """
import signal, sys, threading, time, raftcoord
client, jobs = raftcoord.Client(sys.argv[1]), raftcoord.Queue("missed signal")
signal.signal(signal.SIGTERM, lambda *_: jobs.stop_claims())
def handle(claim):
    time.sleep(0.5)  # until the main thread waits for the next item
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
jobs.put("job")
jobs.work(handle, concurrency=2)
print(jobs.unfinished())
"""


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no pthread_kill")
def test_blocked_call_runs_the_handler_of_a_signal_that_did_not_wake_it(cluster: LocalCluster) -> None:
    """A signal that arrives just before the wait has the same effect as one that another thread receives."""
    assert run(MISSED_SIGNAL, cluster.address) == ("0\n", "")
