"""Real applications: busy holders keep their locks, and never meet their keeper."""

import contextlib
import math
import os
import signal
import socket
import socketserver
import subprocess
import sys
import textwrap
import threading
import time

import psutil
import pytest

from jepsen_tests.releases import PREVIOUS, is_in_git_history, unpack
from raftcoord import Admin, Client, LocalCluster, Lock, Variable
from tests.integration.processes import CLI
from tests.support.debugger import run_under_debugger
from tests.support.loopback import free_addresses
from tests.support.strict_run import WARNING_OPTIONS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a keeper")]

TTL_S = 4
PRELUDE = f"""
import asyncio, ctypes, gc, os, signal, sys, time, raftcoord
from raftcoord import aio
TTL_S, NAME = {TTL_S}, sys.argv[-1]
def busy(ttls=2):
    ctypes.PyDLL(None).sleep(ttls * TTL_S)
"""
BUSY_HOLDER = """
with raftcoord.Client(session_ttl=TTL_S), raftcoord.Lock(NAME, fenced=True):
    print("held")
    busy()
    raftcoord.Variable(NAME).set(1)
print("kept")
"""
NO_MEMFD = "import os; vars(os).pop('memfd_create', 0)\n"  # as on conda's Python
NO_LIBC_MEMFD = "import ctypes, sys; ctypes.CDLL = lambda name: None\n"  # as before glibc 2.27
AS_PID_1 = "unshare", "--pid", "--fork", "--kill-child", "--mount-proc"
FILL_SHM = 'mount -t tmpfs -o size=4k full /dev/shm && echo > /dev/shm/batch && exec "$@"'
WITH_FULL_SHM = "unshare", "--mount", "sh", "-c", FILL_SHM, "sh"
needs_root = pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="only root can unshare")


@pytest.fixture
def start(cluster, tmp_path):
    """Run source text as an application."""

    def start_application(source, name="job", *, first="", env=None, prefix=(), **options):
        (path := tmp_path / f"{name.replace(' ', '_')}.py").write_text(
            first + PRELUDE + textwrap.dedent(source)
        )
        variables = {"RAFTCOORD_ADDRESS": cluster.address, **(env or {})}
        process = subprocess.Popen(
            [*prefix, sys.executable, *WARNING_OPTIONS, "-u", path, f"{tmp_path.name}/{name}"],
            env=os.environ | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=tmp_path,
            start_new_session=True,
            **options,
        )
        stack.enter_context(process)
        stack.callback(kill_group, process)
        return process

    with contextlib.ExitStack() as stack:
        yield start_application


def kill_group(process):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


def keepers_of(process):
    found = []
    for each in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if os.getsid(each.pid) == process.pid and "keeper.process" in " ".join(each.cmdline()):
                found.append(each)
    return found


def test_busy_holders_keep_their_locks_on_every_host(start):
    blocked_loop = """
        async def main():
            async with aio.Client(session_ttl=TTL_S, timeout=TTL_S), aio.Lock(NAME, fenced=True):
                writes = asyncio.gather(*(aio.Variable(NAME).add() for _ in range(3)))
                await asyncio.sleep(0)
                print("held")
                time.sleep(2 * TTL_S)
                assert await writes == [1, 2, 3]
            print("kept")
        asyncio.run(main())
    """
    pooled_session = """
        async def main():
            async with aio.Lock(NAME):
                print("held")
                ctypes.PyDLL(None).sleep(12)
            print("kept")
        thread = threading.Thread(target=asyncio.run, args=[main()])
        thread.start(), thread.join()
    """
    forked = f"""
with raftcoord.Client(session_ttl=TTL_S), raftcoord.Lock(NAME + " of the parent"):
    if not (pid := os.fork()):
{textwrap.indent(BUSY_HOLDER, " " * 8)}
        os._exit(0)
    busy()
    assert os.waitpid(pid, 0)[1] == 0
"""
    holders = {
        "gevent": start(BUSY_HOLDER, "green", first="from gevent import monkey; monkey.patch_all()"),
        "embedded": start(BUSY_HOLDER, "embedded", first="import sys; sys.executable = None"),
        "no memfd": start(BUSY_HOLDER, "old", first=NO_MEMFD),
        "/dev/shm": start(BUSY_HOLDER, "older", first=NO_MEMFD + NO_LIBC_MEMFD),
        "blocked loop": start(blocked_loop, "blocked"),
        "pooled session": start(pooled_session, "pooled", first="import threading"),
        "eager": start(BUSY_HOLDER, "eager", env={"RAFTCOORD_PAUSE_MAX": "10m"}),
        "forked": start(forked, "forked"),
    }
    outcomes = {host: (holder.stdout.read(), holder.wait()) for host, holder in holders.items()}
    assert outcomes == dict.fromkeys(holders, ("held\nkept\n", 0))


def test_spawned_worker_inherits_the_argument(start):
    source = """
        import multiprocessing
        def work():
            with raftcoord.Lock(NAME) as lock:
                return type(raftcoord.get_client().aio._cores.own).__name__, lock.client._pause_max_s
        if __name__ == "__main__":
            context = multiprocessing.get_context("spawn")
            for pause_max in 90, None, 0:
                with raftcoord.Client(pause_max=pause_max), context.Pool(1) as pool:
                    print(*pool.apply(work))
    """
    assert start(source).stdout.read() == "KeptCore 90.0\nKeptCore None\nCore 0.0\n"


def test_busy_holder_keeps_its_lock_through_a_failover_and_loses_it_when_killed(start, tmp_path):
    source = """
        with raftcoord.Client(session_ttl=TTL_S), raftcoord.Lock("job") as lock:
            os.chdir("/")
            print("held")
            busy(3)
            print(lock.fence > 0)
            busy(100)
    """
    with LocalCluster(3) as three, contextlib.ExitStack() as stack:
        token = Admin(three.address, secret=three.secret).add_token("app", write=["*"])
        client = stack.enter_context(Client(three.address, token=token))
        (tmp_path / "token").write_text(token)
        holder = start(source, env={"RAFTCOORD_ADDRESS": three.address, "RAFTCOORD_TOKEN_FILE": "token"})
        assert holder.stdout.readline() == "held\n"
        assert not Lock("job", client).acquire(timeout=TTL_S)
        [keeper] = keepers_of(holder)
        assert token not in " ".join([*keeper.cmdline(), *keeper.environ().values()])
        three.kill(three.leader())
        assert holder.stdout.readline() == "True\n"
        holder.kill()
        assert Lock("job", client).acquire(timeout=60)


@pytest.mark.skipif(not is_in_git_history(PREVIOUS), reason="needs a git checkout")
def test_busy_holder_keeps_its_lock_on_a_replica_of_the_previous_release(start, tmp_path):
    listen, peer = free_addresses(2)
    flags = "--name=r1", f"--data-dir={tmp_path}/data", f"--listen={listen}", f"--peer=r1={peer}"
    command = [sys.executable, "-m", "raftcoord", "serve", *flags, "--ops-listen=", "--bootstrap=auto"]
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(command, cwd=unpack(PREVIOUS, tmp_path), **quiet) as replica:
        try:
            assert start(BUSY_HOLDER, env={"RAFTCOORD_ADDRESS": listen}).stdout.read() == "held\nkept\n"
        finally:
            replica.kill()


def test_holders_that_are_gone_lose_their_locks(start, client, tmp_path):
    held = "raftcoord.Client(session_ttl=TTL_S); raftcoord.Lock(NAME).acquire(); print('held')\n"
    on_loop = """
async def main():
    client = aio.Client(session_ttl=TTL_S, set_as_default=False)
    await aio.Lock(NAME, client=client).acquire()
    print("held")
    return client
"""
    sources = {
        "stopped": held + "os.kill(os.getpid(), signal.SIGSTOP)",
        "killed": held + "os.kill(os.getpid(), signal.SIGKILL) if ctypes.PyDLL(None).fork() else busy(100)",
        "replaced": held + "os.execv(sys.executable, [sys.executable, '-c', 'input()'])",
        "closed loop": on_loop + "client = asyncio.run(main()); input()",
        "dropped loop": on_loop
        + "asyncio.new_event_loop().run_until_complete(main()); gc.collect(); input()",
    }
    holders = {name: start(source, name, stderr=subprocess.DEVNULL) for name, source in sources.items()}
    assert [holder.stdout.readline() for holder in holders.values()] == ["held\n"] * len(holders)
    for name in holders:
        with Lock(f"{tmp_path.name}/{name}", client).hold(timeout=60):
            pass


def test_application_does_not_meet_its_keeper(start):
    source = """
        import contextlib
        for number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP:
            signal.signal(number, lambda *_: None)
        with raftcoord.Client(), raftcoord.Lock(NAME):
            os.close(int(os.environ["READY"]))
            os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
            with contextlib.suppress(ChildProcessError):
                print(os.wait())
            print("no child")
            input()
    """
    ready, inherited = os.pipe()
    app = start(source, env={"READY": str(inherited)}, stderr=subprocess.PIPE, pass_fds=[inherited])
    os.close(inherited)
    with open(ready) as pipe:
        assert (app.stdout.readline(), pipe.read(), app.stderr.read()) == ("no child\n", "", "")
    [keeper] = keepers_of(app)
    for number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP:
        os.killpg(app.pid, number)
    time.sleep(0.3)
    assert keepers_of(app) == [keeper]
    app.communicate("\n")
    assert eventually(lambda: not keepers_of(app))


def test_keeper_starts_with_the_first_hold_and_sleeps_until_a_pause(start):
    source = """
        with raftcoord.Client():
            print(raftcoord.Variable(NAME).add())
            input()
            with raftcoord.Lock(NAME):
                time.sleep(5)
                print("held")
                input()
    """
    app = start(source)
    assert (app.stdout.readline(), keepers_of(app)) == ("1\n", [])
    print(file=app.stdin, flush=True)
    assert app.stdout.readline() == "held\n"
    [keeper] = keepers_of(app)
    assert not any("msgspec" in mapping.path for mapping in keeper.memory_maps())
    assert keeper.memory_full_info().uss < 6 * 2**20


def test_holder_keeps_its_lock_during_its_own_slow_upload(cluster):
    def copy(source, target, bytes_per_s):
        with contextlib.suppress(OSError):
            while data := source.recv(4096):
                target.sendall(data)
                time.sleep(len(data) / bytes_per_s)
            target.shutdown(socket.SHUT_RDWR)

    def connect(near):
        host, port = cluster.address.rsplit(":", 1)
        with near, socket.create_connection((host, int(port))) as far:
            (upload := threading.Thread(target=copy, args=(near, far, 50_000), daemon=True)).start()
            copy(far, near, math.inf)
            upload.join()

    class SlowLink(socketserver.BaseRequestHandler):
        def handle(self):
            connect(self.request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), SlowLink) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            with Client(f"127.0.0.1:{proxy.server_address[1]}", session_ttl=6), Lock("upload") as lock:
                started = time.monotonic()
                Variable("upload").set(bytes(500_000))
                assert (time.monotonic() - started > 6, lock.fence > 0) == (True, True)
        finally:
            proxy.shutdown()


@needs_root
def test_zombies_are_bounded_under_a_pid_1_that_does_not_reap(start):
    source = """
        from raftcoord.runtime.posix import companion
        companion._ZOMBIES_MAX = 3
        for job in range(8):
            if not (pid := os.fork()):
                with raftcoord.Client(), raftcoord.Lock(NAME):
                    pass
                os._exit(0)
            assert os.waitpid(pid, 0)[1] == 0
            while companion._count_zombies() < 3 <= job + 1:
                time.sleep(0.01)
        print(sum(map(str.isdigit, os.listdir("/proc"))) - 1)
    """
    out, err = start(source, prefix=AS_PID_1, stderr=subprocess.PIPE).communicate()
    assert (out, err.count("docker run --init")) == ("3\n", 5)


def test_killed_keeper_is_logged_and_replaced(start):
    source = """
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        with raftcoord.Client(session_ttl=TTL_S), raftcoord.Lock(NAME):
            print("held")
            input()
            busy()
        print("kept")
    """
    app = start(source, stderr=subprocess.PIPE)
    assert app.stdout.readline() == "held\n"
    [keeper] = keepers_of(app)
    keeper.kill()
    assert "its process has ended" in app.stderr.readline()
    assert eventually(lambda: keepers_of(app) not in ([], [keeper]))
    assert app.communicate("\n") == ("kept\n", "")


def test_keeper_that_cannot_start_costs_a_warning(start):
    source = "with raftcoord.Client(), raftcoord.Lock(NAME): print('held')"
    app = start(source, first="import sys; sys.executable = '/missing/python3'", stderr=subprocess.PIPE)
    out, err = app.communicate()
    assert (out, "keeper_failed" in err, "/missing/python3" in err) == ("held\n", True, True)


def test_frozen_application_runs_once_and_warns(start, tmp_path):
    (program := tmp_path / "python-agent").write_text('#!/bin/sh\ntouch "$0.started"\n')
    program.chmod(0o700)
    as_pyinstaller = f"""import sys, raftcoord.client.keeper.kept_core
sys.frozen, sys.executable, sys.base_exec_prefix = True, {str(program)!r}, {str(tmp_path)!r}"""
    source = "with raftcoord.Client(), raftcoord.Lock(NAME): print('held')"
    out, err = start(source, first=as_pyinstaller, stderr=subprocess.PIPE).communicate()
    assert (out, "keeper_failed" in err, [*tmp_path.glob("*.started")]) == ("held\n", True, [])


@needs_root
def test_full_dev_shm_costs_no_lock_on_a_python_without_memfd(start):
    app = start(BUSY_HOLDER, first=NO_MEMFD, prefix=WITH_FULL_SHM)
    assert (app.stdout.read(), app.wait()) == ("held\nkept\n", 0)


@needs_root
def test_full_dev_shm_costs_a_warning_if_there_is_no_other_shared_memory(start):
    source = "with raftcoord.Client(), raftcoord.Lock(NAME): print('held')"
    app = start(source, first=NO_MEMFD + NO_LIBC_MEMFD, prefix=WITH_FULL_SHM, stderr=subprocess.PIPE)
    out, err = app.communicate()
    assert (out, app.returncode, "keeper_failed" in err, "/dev/shm" in err) == ("held\n", 0, True, True)


@needs_root
def test_pid_1_reaps_the_keepers_of_its_workers_and_no_other_child(start):
    source = """
        import psutil, subprocess
        def children():
            return {child.pid for child in psutil.Process().children()}
        with raftcoord.Client(), raftcoord.Lock(NAME):
            program = subprocess.Popen(["sh", "-c", "exit 7"])  # its zombie is first in line
            expected = children()
            for _ in range(3):
                if not (worker := os.fork()):
                    raftcoord.Lock((NAME, os.getpid())).acquire()
                    os._exit(9)
                os.waitid(os.P_PID, worker, os.WEXITED | os.WNOWAIT)
                expected.add(worker)
            deadline = time.monotonic() + 30
            while children() - expected and time.monotonic() < deadline:
                time.sleep(0.1)
            print(children() == expected, program.wait(), os.waitpid(worker, 0)[1] >> 8)
    """
    assert start(source, prefix=AS_PID_1).stdout.read() == "True 7 9\n"


def test_file_that_reuses_a_closed_descriptor_is_left_alone(start):
    source = """
        async def use():
            async with aio.Client(), aio.Lock(NAME):
                await aio.Variable(NAME).set(1)
        asyncio.run(use())
        os.closerange(3, 100)
        files = [open(__file__) for _ in range(20)]
        time.sleep(1.1)
        asyncio.run(use())
        print(len({file.read() for file in files}))
        os._exit(0)
    """
    out, err = start(source, stderr=subprocess.PIPE).communicate()
    assert (out, "has closed its descriptors" in err) == ("1\n", True)


def test_dask_worker_inherits_the_argument_despite_the_plugins_ttl(start):
    source = """
        import distributed, raftcoord.dask
        def work():
            return raftcoord.Lock(NAME).client._pause_max_s
        if __name__ == "__main__":
            options = {"n_workers": 1, "dashboard_address": "127.0.0.1:0", "scheduler_port": 0}
            with raftcoord.Client(pause_max=90) as client, distributed.Client(**options) as dask:
                dask.register_plugin(raftcoord.dask.RaftcoordPlugin(client.addresses, session_ttl=20))
                print(dask.submit(work).result())
    """
    app = start(source)
    assert app.stdout.readline() == "90.0\n"


def test_program_that_opts_out_imports_and_starts_nothing(start):
    source = """
        with raftcoord.Client(), raftcoord.Lock(NAME):
            print([name for name in sys.modules if "keeper" in name or "companion" in name])
            input()
    """
    app = start(source, env={"RAFTCOORD_PAUSE_MAX": "0"})
    assert (app.stdout.readline(), keepers_of(app)) == ("[]\n", [])


def test_command_line_starts_no_keeper_and_passes_the_variable_on(start):
    command = [*CLI, "lock", "command", "--", "sh", "-c", "echo $RAFTCOORD_PAUSE_MAX; read line"]
    app = start(f"os.execv(sys.executable, {command})", env={"RAFTCOORD_PAUSE_MAX": "10m"})
    assert (app.stdout.readline(), keepers_of(app)) == ("10m\n", [])


def test_keeper_works_under_a_debugger(cluster, tmp_path):
    (tmp_path / "app.py").write_text(PRELUDE + BUSY_HOLDER)
    done = run_under_debugger("app.py", cwd=tmp_path, RAFTCOORD_ADDRESS=cluster.address)
    assert (done.code, "kept" in done.output, done.children) == (0, True, [])
