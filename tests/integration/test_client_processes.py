"""Clients in processes that are paused, forked or interrupted, or that exit."""

import signal
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

import raftcoord
from raftcoord.local.local_cluster import LocalCluster
from tests.support.strict_run import WARNING_OPTIONS
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[raftcoord.Client]:
    with raftcoord.Client(cluster.address) as client:
        yield client


def script(source: str, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, *WARNING_OPTIONS, "-c", source, *arguments],
        stdout=subprocess.PIPE,
        stdin=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def finish(process: subprocess.Popen[str], *, status: int = 0) -> str:
    try:
        out, error = process.communicate(timeout=120)
    except subprocess.TimeoutExpired:
        process.kill()
        raise AssertionError(f"the script hangs; it printed {process.communicate()}") from None
    assert process.returncode == status, f"{out}\n{error}"
    return out


def test_paused_client_detects_lock_loss_on_resume(cluster: LocalCluster, client: raftcoord.Client) -> None:
    holder = script(
        """
import sys, time, raftcoord
lost = []
with raftcoord.Client(sys.argv[1], session_ttl="1s"):
    lock = raftcoord.Lock("paused", on_lost=lambda: lost.append(True))
    lock.acquire()
    print("holding", lock.fence, flush=True)
    sys.stdin.readline()
    try:
        lock.fence
    except raftcoord.LockLost:
        print("fence refused")
    while not lost:
        time.sleep(0.01)
    try:
        lock.release()
    except raftcoord.LockLost:
        print("release refused")
    print("again", lock.acquire(timeout="60s"))
""",
        cluster.address,
    )
    assert holder.stdout is not None
    fence = int(holder.stdout.readline().split()[1])
    lock = raftcoord.Lock("paused")
    holder.send_signal(signal.SIGSTOP)
    try:
        assert lock.acquire(timeout="60s")
        assert lock.fence > fence
    finally:
        holder.send_signal(signal.SIGCONT)
    lock.release()
    assert finish_with(holder, "\n") == "fence refused\nrelease refused\nagain True\n"


def finish_with(process: subprocess.Popen[str], text: str) -> str:
    assert process.stdin is not None
    process.stdin.write(text)
    process.stdin.flush()
    return finish(process)


def test_forked_child_opens_own_session(cluster: LocalCluster) -> None:
    out = finish(
        script(
            """
import os, sys, raftcoord
client = raftcoord.Client(sys.argv[1], session_ttl="1m")
variable, lock, queue = raftcoord.Variable("forked"), raftcoord.Lock("forked"), raftcoord.Queue("forked")
variable.set(0)
lock.acquire()
parent = client.session_id
for generation in range(2):
    child = os.fork()
    if child == 0:
        assert client.session_id is None
        variable.add(1)
        assert client.session_id not in (None, parent), client.session_id
        try:
            lock.fence
        except raftcoord.LockLost:
            pass
        else:
            os._exit(3)
        assert not lock.acquire(blocking=False)
        queue.put(generation)
        client.close()
        if generation:
            sys.exit(0)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    for _ in range(20):
        variable.add(1)
    assert client.session_id == parent
    assert lock.fence
lock.release()
print(variable.get(), queue.get(batch=True))
client.close()
""",
            cluster.address,
        )
    )
    assert out == "42 [0, 1]\n"


def test_interrupted_queue_get_consumes_no_item(cluster: LocalCluster, client: raftcoord.Client) -> None:
    waiter = script(
        """
import signal, sys, raftcoord
signal.signal(signal.SIGINT, signal.default_int_handler)  # background jobs inherit an ignored SIGINT
with raftcoord.Client(sys.argv[1]):
    queue = raftcoord.Queue("interrupted")
    print("waiting", flush=True)
    try:
        queue.get()
    except KeyboardInterrupt:
        print("interrupted", flush=True)
        sys.stdin.readline()
        print(queue.get())
""",
        cluster.address,
    )
    assert waiter.stdout is not None
    assert waiter.stdout.readline() == "waiting\n"
    assert eventually(lambda: cluster.status(0)["waiters"] == 1)
    waiter.send_signal(signal.SIGINT)
    assert waiter.stdout.readline() == "interrupted\n"
    queue = raftcoord.Queue("interrupted")
    queue.put("mine")
    assert queue.get("60s") == "mine"
    queue.put("yours")
    assert finish_with(waiter, "\n") == "yours\n"


def test_process_exit_closes_all_sessions(cluster: LocalCluster, client: raftcoord.Client) -> None:
    finish(
        script(
            """
import sys, raftcoord
raftcoord.Client(sys.argv[1], session_ttl="1h")
raftcoord.Lock("exit").acquire()
forgotten = raftcoord.Client(sys.argv[1], session_ttl="1h", set_as_default=False)
raftcoord.Lock("of a client that nobody has any more", forgotten).acquire()
del forgotten
""",
            cluster.address,
        )
    )
    assert raftcoord.Lock("exit").acquire(timeout="60s")
    assert raftcoord.Lock("of a client that nobody has any more").acquire(timeout="60s")


def test_sync_call_raises_on_loop_thread_but_works_in_listener(client: raftcoord.Client) -> None:
    async def inside() -> None:
        raftcoord.Variable("x").get()

    with pytest.raises(RuntimeError, match="would deadlock"):
        client.run(inside())
    seen: list[object] = []
    done = threading.Event()
    variable = raftcoord.Variable("told", client)
    variable.set("value")

    def listener(state: raftcoord.ClientState) -> None:
        if state is raftcoord.ClientState.CONNECTED:
            seen.append(variable.get())
            done.set()

    client.add_listener(listener)
    core = client.aio.core
    core.loop.call_soon_threadsafe(core.disconnect, "the test wants it")
    assert done.wait(60)
    client.remove_listener(listener)
    assert seen == ["value"]


def test_process_exit_is_silent_while_threads_still_wait(cluster: LocalCluster) -> None:
    process = script(
        """
import sys, threading, raftcoord
client = raftcoord.Client(sys.argv[1], session_ttl="1h")
held = raftcoord.Lock("held at the end")
held.acquire()
begun = threading.Barrier(6)

def get():
    raftcoord.Queue("silence").get()

def get_under_a_lock():
    with raftcoord.Lock("silence"):
        raftcoord.Queue("silence").get()

def watch():
    for change in raftcoord.Variable("silence").watch():
        pass

def subscribe():
    for message in raftcoord.Sub("silence"):
        pass

def keep_asking():
    while True:
        raftcoord.Variable("silence").add(0)

def begin(function):
    begun.wait()
    function()

for function in (get, get_under_a_lock, watch, subscribe, keep_asking):
    threading.Thread(target=begin, args=(function,), daemon=True).start()
begun.wait()
raftcoord.Event("silence").wait("300ms")
""",
        cluster.address,
    )
    out, error = process.communicate(timeout=120)
    assert (process.returncode, out, error) == (0, "", "")
    with raftcoord.Client(cluster.address, set_as_default=False) as client:
        assert raftcoord.Lock("held at the end", client).acquire(timeout="60s")


def test_unused_client_starts_no_thread_at_exit() -> None:
    """Python 3.12 refuses to start a thread during interpreter shutdown."""
    source = """
import atexit, threading
atexit.register(lambda: print([thread.name for thread in threading.enumerate()]))
import raftcoord
client = raftcoord.Client("127.0.0.1:1")
"""
    assert finish(script(source)) == "['MainThread']\n"


def test_asyncio_client_close_during_wait_prints_nothing(cluster: LocalCluster) -> None:
    process = script(
        """
import asyncio, sys
from raftcoord import aio

async def main():
    async with aio.Client(sys.argv[1]):
        await aio.Lock("quiet").acquire()
        getting = asyncio.ensure_future(aio.Queue("quiet").get())
        await asyncio.sleep(0.1)
        getting.cancel()

asyncio.run(main())
""",
        cluster.address,
    )
    out, error = process.communicate(timeout=120)
    assert (process.returncode, out, error) == (0, "", "")


@pytest.mark.parametrize("holder", ["in_thread", "in_task"])
def test_exit_keeps_lock_of_running_daemon_thread(
    cluster: LocalCluster, client: raftcoord.Client, holder: str
) -> None:
    process = script(
        """
import asyncio, atexit, os, sys, threading, time
atexit.register(lambda: (print("exiting", flush=True), sys.stdin.read()))  # runs after raftcoord's handlers
import raftcoord.aio
os.environ["RAFTCOORD_ADDRESS"] = sys.argv[1]
inside = threading.Event()

def in_thread():
    with raftcoord.Lock(sys.argv[2]):
        inside.set()
        time.sleep(600)

def in_task():
    async def hold():
        async with raftcoord.aio.Lock(sys.argv[2]):
            inside.set()
            await asyncio.sleep(600)
    asyncio.run(hold())

threading.Thread(target=globals()[sys.argv[2]], daemon=True).start()
inside.wait()
""",
        cluster.address,
        holder,
    )
    assert process.stdout.readline() == "exiting\n"
    was_free = raftcoord.Lock(holder).acquire(timeout=0)
    _, error = process.communicate(timeout=120)
    assert not was_free
    assert error.count("session_left_open") == 1


@pytest.mark.parametrize("can_list", [True, False])
def test_exit_releases_everything_but_holds_of_running_daemon_thread(
    cluster: LocalCluster, can_list: bool
) -> None:
    namespace = f"exit-{can_list}"
    process = script(
        """
import atexit, sys, threading, time

@atexit.register  # runs after raftcoord's handlers
def write_late():
    for call in (lambda: lock.fence, Variable("late").add):
        try:
            call()
        except LockLost:
            print("lost")

from raftcoord import *
if "False" in sys.argv[2]:
    from raftcoord.objects.client import at_exit
    async def list_nothing(variables, namespace):
        pass
    at_exit._EphemeralVariables.delete_all = list_nothing
Client(sys.argv[1], namespace=sys.argv[2], session_ttl="1m")
inside = threading.Event()

def lead():
    with Election("kept", "me"):
        inside.set()
        time.sleep(600)

threading.Thread(target=lead, daemon=True).start()
inside.wait()
Service("web").register("web1:80")
Variable("flag").set(1, ephemeral=True)
Queue("jobs").put_many([1, 2])
claims = Queue("jobs").claim().__enter__(), Queue("jobs").claim_many(1)
lock = Lock("lock", fenced=True)
for each in (lock, Election("election"), Semaphore(1, "slots"), MultiLock(["a", "b"])):
    each.acquire()
for name in ("lock", "kept"):
    threading.Thread(target=Lock(name).acquire, daemon=True).start()
    while not Lock(name).waiters():
        time.sleep(0.01)
""",
        cluster.address,
        namespace,
    )
    with raftcoord.Client(cluster.address, namespace=namespace) as client:
        raftcoord.Variable("foreign").set(1, ephemeral=True)
        out, error = process.communicate(timeout=120)
        assert (out, len(error.splitlines())) == ("lost\nlost\n", 1), error
        held = [info.name for info in client.names() if info.holders]
        assert not any(info.waiting for info in client.names())
        assert held == [*([] if can_list else ["flag"]), "foreign", "kept", "kept"]
        assert sorted(item.deliveries for item in raftcoord.Queue("jobs").items()) == [0, 1]


def test_session_left_open_keeps_locks_under_which_calls_continue(cluster: LocalCluster) -> None:
    process = script(
        """
import asyncio, sys, threading, time
from raftcoord import Client, Lock, Queue, aio
client = Client(sys.argv[1], namespace="exit-calls", session_ttl="1m")
inside = threading.Semaphore(0)

def hold(name, work):
    with Lock(name):
        inside.release()
        work()

async def write(name):
    async with aio.Lock(name, client=client.aio):
        inside.release()
        while True:
            await aio.Variable("count", client=client.aio).add()
            await asyncio.sleep(0.1)

async def write_in_task():
    await asyncio.gather(write("task"))

Queue("full", 1).put(1)
for target in (
    lambda: hold("sleep", lambda: time.sleep(600)),
    lambda: hold("put", lambda: Queue("full", 1).put(2)),
    lambda: client.run(write("coroutine")),
    lambda: client.run(write_in_task()),
):
    threading.Thread(target=target, daemon=True).start()
    inside.acquire()
while not any(info.waiting for info in client.names()):
    time.sleep(0.01)
""",
        cluster.address,
    )
    _, error = process.communicate(timeout=120)
    with raftcoord.Client(cluster.address, namespace="exit-calls") as client:
        held = [info.name for info in client.names() if info.holders]
    assert held == ["coroutine", "put", "sleep", "task"], error
