"""Everything that reads RAFTCOORD_ADDRESS follows a cluster through RAFTCOORD_ADDRESS_FILE."""

import asyncio
import contextlib
import os
import re
import subprocess
import sys

import pytest

from raftcoord import Admin, AuthenticationFailed, Client, LocalCluster, NotConnected, Variable, aio
from tests.integration.processes import started
from tests.support.capabilities import needs_loopback_range
from tests.support.gateway_process import GatewayProcess

pytestmark = [pytest.mark.slow, needs_loopback_range]

# Each user returns a function that uses the cluster. The program calls it before the move and after it.
PROGRAM = """
import asyncio, contextlib, multiprocessing, os, pickle, subprocess, sys
from concurrent.futures import ProcessPoolExecutor
from raftcoord import Admin, Client, Variable, aio

stack, CLI = contextlib.ExitStack(), [sys.executable, "-m", "raftcoord.cli"]

def add(variable=None):
    return (variable or Variable("x")).add(1)

def pool():
    return stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))

def handle_without_client():
    return add

def client():
    own = stack.enter_context(Client(set_as_default=False))
    return lambda: add(Variable("x", client=own))

def asyncio_client():
    runner, own = stack.enter_context(asyncio.Runner()), aio.Client(set_as_default=False)
    stack.callback(lambda: runner.run(own.close()))
    return lambda: runner.run(aio.Variable("x", client=own).add(1))

def admin():
    return Admin().members

def command_line():
    return lambda: subprocess.run([*CLI, "variable", "get", "x"], check=True, stdout=subprocess.DEVNULL)

def running_command():
    add(Variable("seen"))
    command = [*CLI, "variable", "watch", "seen", "--raw", "--timeout", "2m"]
    reader = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
    stack.callback(reader.kill)
    def use():
        number = add(Variable("seen"))
        while int(reader.stdout.readline()) != number:
            pass
    return use

def spawned_worker():
    workers = pool()
    return lambda: workers.submit(add).result()

def unpickled_handle():
    workers = pool()
    return lambda: workers.submit(add, Variable("x")).result()

def old_pickle_in_new_process():
    pickled = pickle.dumps(Variable("x", client=Client(set_as_default=False)))  # it has never connected
    code = "import pickle, sys; pickle.load(sys.stdin.buffer).add(1)"
    return lambda: subprocess.run([sys.executable, "-c", code], input=pickled, check=True)

def dask_worker():
    import distributed, raftcoord.dask

    options = dict(n_workers=1, threads_per_worker=1, dashboard_address="127.0.0.1:0")
    dask = stack.enter_context(distributed.Client(**options))
    variable, sizes = raftcoord.dask.Variable("y"), iter([1, 2])  # the second worker starts after the move
    def use():
        dask.cluster.scale(size := next(sizes))
        dask.wait_for_workers(size)
        dask.gather([dask.submit(variable.set, 1, workers=[each], pure=False) for each in dask.nthreads()])
    return use

def old_dask_pickle_in_new_process():
    code = "import pickle, sys, raftcoord.dask as d; pickle.dump(d.Variable('z'), sys.stdout.buffer)"
    environment = os.environ | {"RAFTCOORD_NAMESPACE": "job"}  # and that process has no client
    pickled = subprocess.run([sys.executable, "-c", code], env=environment, stdout=subprocess.PIPE).stdout
    code = "import pickle, sys; pickle.load(sys.stdin.buffer).set(1)"
    return lambda: subprocess.run([sys.executable, "-c", code], input=pickled, check=True)

def celery():
    import celery, raftcoord.celery

    app = stack.enter_context(celery.Celery(broker="raftcoord://", backend="raftcoord://"))
    return lambda: app.send_task("task").state

def dramatiq():
    import dramatiq, raftcoord.dramatiq

    broker = raftcoord.dramatiq.Broker()
    stack.callback(broker.close)
    return dramatiq.actor(broker=broker, actor_name="task")(add).send

if __name__ == "__main__":
    with stack:
        add()
        os.chdir("scratch")
        uses = {name: globals()[name]() for name in sys.argv[1:]}
        for _ in range(2):
            for name, use in uses.items():
                use()
                print(name, flush=True)
            sys.stdin.readline()
"""
USERS = """
    handle_without_client client asyncio_client admin command_line running_command spawned_worker
    unpickled_handle old_pickle_in_new_process dask_worker old_dask_pickle_in_new_process celery dramatiq
""".split()  # noqa: SIM905


@contextlib.contextmanager
def store(directory, host):
    ports = f"--listen={host}:0", f"--peer-listen={host}:0", "--ops-listen="
    with started("serve", "--name=r0", "--found", *ports, f"--data-dir={directory}/store") as replica:
        (directory / "address").write_text(re.search(r"client=(\S+)", replica.stdout.readline())[1])
        yield


def test_every_user_of_the_address_follows_a_move_after_chdir(tmp_path):
    (tmp_path / "scratch").mkdir()
    (tmp_path / "program.py").write_text(PROGRAM)
    with contextlib.ExitStack() as stack:
        with store(tmp_path, "127.0.0.2"):
            file = {"RAFTCOORD_ADDRESS_FILE": str(tmp_path / "address")}
            gateway = stack.enter_context(contextlib.closing(GatewayProcess(None, environment=file)))
            program = subprocess.Popen(
                [sys.executable, "program.py", *USERS],
                cwd=tmp_path,
                env=os.environ | {"RAFTCOORD_ADDRESS_FILE": "address"},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            stack.enter_context(program)
            assert [program.stdout.readline().strip() for _ in USERS] == USERS
            assert gateway.post("variable/get", {"name": "x"}).body["value"] == 7
        with store(tmp_path, "127.0.0.3"):
            assert (program.communicate("\n")[0].split(), program.returncode) == (USERS, 0)
            assert gateway.post("variable/get", {"name": "x"}).body["value"] == 13


def test_admin_does_not_follow_the_address_file_to_another_cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTCOORD_ADDRESS_FILE", str(tmp_path / "address"))
    with LocalCluster(1) as other:
        with store(tmp_path, "127.0.0.2"):
            admin = Admin()
            members = admin.members()
            (tmp_path / "address").write_text(other.address)
            assert admin.members() == members != Admin().members()
        with pytest.raises(NotConnected, match="another cluster"):
            admin.ask_leader("members", timeout=1)


@pytest.mark.parametrize("host", [None, "127.0.0.2"])
def test_client_of_a_local_cluster_ignores_the_environment(monkeypatch, host):
    async def read():
        async with aio.Client(cluster) as client:
            return await aio.Variable("x", client=client).get()

    for name in ("ADDRESS_FILE", "TOKEN", "CLIENT_CERT", "CLIENT_KEY", "SERVER_CA"):
        monkeypatch.setenv(f"RAFTCOORD_{name}", "/of another cluster")
    with LocalCluster(1, host=host) as cluster:
        with Client(cluster):
            Variable("x").set(5)
        assert asyncio.run(read()) == 5
        if host:
            with pytest.raises(AuthenticationFailed), Client(cluster, token=""):
                pass
