"""Real processes whose token file stalls, or whose standard error is not read. A named pipe is the mount."""

import contextlib
import os
import subprocess

import pytest

from raftcoord import LocalCluster
from tests.integration.processes import CLI, is_alive
from tests.support.capabilities import needs_loopback_range
from tests.support.scripts import run_script
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, needs_loopback_range]  # only a cluster on another host address has a token

STALL = """
    import os, sys, warnings, raftcoord
    warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads
    file = os.environ["RAFTCOORD_TOKEN_FILE"]
    os.rename(file, f"{file}.saved"); os.mkfifo(file)
    client = raftcoord.Client()
    try:
        client.connect(2)
    except raftcoord.NotConnected as error:
        print(error)
    """


@pytest.fixture(scope="module")
def store():
    with LocalCluster(1, host="127.0.0.2") as cluster:
        yield cluster


@pytest.fixture
def environment(store, tmp_path):
    (tmp_path / "token").write_text(store.token)
    return {"RAFTCOORD_ADDRESS": store.address, "RAFTCOORD_TOKEN_FILE": str(tmp_path / "token")}


@pytest.mark.parametrize("patch", ["", "from gevent import monkey; monkey.patch_all()"])
def test_call_times_out_forked_child_connects_and_process_exits(patch, environment):
    fork = """
        os.rename(f"{file}.saved", file)  # the parent's read stays stuck
        if not (child := os.fork()):
            raftcoord.Variable("x").set(1)
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        """
    quiet = "import logging; logging.disable()"
    output = run_script(patch, quiet, STALL, fork, **environment)
    assert f"still reading the token file {environment['RAFTCOORD_TOKEN_FILE']!r}" in output


def test_exit_handler_connects_with_a_token_file(environment):
    source = """
        import atexit, raftcoord
        raftcoord.Client().connect()
        atexit.register(lambda: print(raftcoord.Variable("at exit", client=raftcoord.Client()).add(1)))
        """
    assert run_script(source, **environment) == "1\n"


@contextlib.contextmanager
def full_pipe():
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb", buffering=0) as pipe:
        os.set_blocking(writer, False)
        while pipe.write(b"x"):
            pass
        os.set_blocking(writer, True)
        yield pipe


@pytest.mark.parametrize("wrapper", [("lock", "job"), ("queue", "claim", "jobs")], ids=" ".join)
def test_command_ends_with_its_session_despite_stalled_file_and_unread_stderr(wrapper, store, environment):
    file, variables = environment["RAFTCOORD_TOKEN_FILE"], os.environ | environment
    subprocess.run([*CLI, "queue", "put", "jobs", "1"], env=variables, check=True)
    # The session outlasts the 5 s after which the client warns of the file.
    command = [*CLI, *wrapper, "--ttl=10s", "--", "sh", "-c", "echo $$; exec sleep 600"]
    with contextlib.ExitStack() as stack:
        stderr = stack.enter_context(full_pipe())
        process = subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, stderr=stderr)
        stack.enter_context(process)
        stack.callback(process.kill)
        job = int(process.stdout.readline())
        os.remove(file)
        os.mkfifo(file)
        store.kill(0)
        store.restart(0)
        assert eventually(lambda: not is_alive(job))
