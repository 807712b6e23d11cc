"""A service starts no private cluster, but scripts, terminals, notebooks, tests and CI jobs do."""

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.manual.pages import blocks_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")]

# Three replicas for each case would take minutes, so the program ends when they are about to start.
APPLICATION = """
import os, sys, raftcoord
from raftcoord.local import local_cluster
def start():
    print("private cluster", flush=True)
    sys.stdin.read() if 'STAY' in os.environ else None
    os._exit(0)
local_cluster.LocalCluster = start
raftcoord.Client()
"""
APP = sys.executable, "app.py"
AS_PID_1 = "unshare", "--pid", "--fork", "--kill-child", "--mount-proc"
AS_UNIT = "sh", "-c", 'SYSTEMD_EXEC_PID=$$ exec "$@"', "sh"
IN_SHELL = "sh", "-c", '"$@"; exit', "sh"
IN_PYTHON = sys.executable, "-c", "import subprocess, sys; sys.exit(subprocess.call(sys.argv[1:]))"
IN_TERMINAL = (
    sys.executable,
    "-c",
    "import os, sys; ours, its = os.openpty(); os.set_inheritable(ours, True); os.dup2(its, 0); "
    "os.execv(sys.argv[1], sys.argv[1:])",
)
POD = {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}
TOKEN_FILE = {"RAFTCOORD_TOKEN_FILE": "token"}
AS_PYUWSGI = sys.executable, "-c", "import sys; sys.modules['uwsgi'] = type(sys)('uwsgi'); import app"


def named(name):
    """Return the start of a command that runs the rest as a child of a process with this name."""
    return f"./{name}", "-c", '"$@"; exit', name


@pytest.fixture
def run(tmp_path):
    (tmp_path / "app.py").write_text(APPLICATION)
    (tmp_path / "entrypoint.sh").write_text('echo starting >&2\n"$@"\nexit\n')
    for name in "cron", "supervisord", "tini", "uv", "init", "bwrap":
        (tmp_path / name).symlink_to(shutil.which("sh"))

    def run_command(command, variables):
        if "unshare" in command and subprocess.run([*AS_PID_1, "true"], capture_output=True).returncode:
            pytest.skip("only root can create namespaces")
        env = {"PATH": os.environ["PATH"], "TMPDIR": str(tmp_path)} | variables
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
        return subprocess.run(command, cwd=tmp_path, env=env, **options)

    return run_command


@pytest.mark.parametrize(
    ("command", "variables", "named_cause"),
    [
        ((*AS_UNIT, *APP), {}, "systemd"),
        ((*AS_UNIT, *named("uv"), *APP), {}, "systemd"),
        ((*named("cron"), *IN_SHELL, *APP), {}, "cron"),
        ((*named("supervisord"), *APP), {}, "supervisord"),
        ((*AS_PID_1, *APP), {}, "container"),
        ((*AS_PID_1, *named("tini"), *IN_SHELL, *APP), {}, "container"),
        ((*AS_PID_1, *named("init"), "sh", "entrypoint.sh", *APP), {}, "container"),
        (AS_PYUWSGI, {}, "uwsgi"),
        ((sys.executable, "-m", "uvicorn", "--port=0", "app:app"), {}, "uvicorn"),
        ((f"{os.path.dirname(sys.executable)}/celery", "-A", "app", "report"), {}, "celery"),
    ],
)
def test_service_fails_and_names_the_remedy(run, command, variables, named_cause):
    done = run(command, variables)
    assert (done.returncode > 0, done.stdout) == (True, "")
    assert named_cause in done.stderr.rpartition("no cluster address is set. Under")[2]
    assert "own locks and data. Set RAFTCOORD_ADDRESS to the replicas' addresses. For" in done.stderr


@pytest.mark.parametrize(
    ("command", "variables"),
    [
        pytest.param((*AS_PID_1, *named("bwrap"), *IN_SHELL, *APP), {}, id="sandbox"),
        pytest.param(APP, TOKEN_FILE | {"SHELL": "/bin/sh"}, id="token in a login"),
        pytest.param((*IN_TERMINAL, *APP), TOKEN_FILE, id="token in a terminal"),
        pytest.param(APP, TOKEN_FILE | {"CI": "true"}, id="token in CI"),
        pytest.param((*IN_SHELL, *APP), POD | {"SYSTEMD_EXEC_PID": "1"}, id="inherited variables"),
        pytest.param((*AS_PID_1, *IN_PYTHON, *IN_SHELL, *APP), POD, id="sandbox in a pod"),
        pytest.param((*AS_UNIT, *IN_PYTHON, *APP), {}, id="child of a unit"),
        pytest.param((*AS_PID_1, "sh", "-c", 'sleep 60 & "$@"; exit', "sh", *APP), POD, id="later child"),
        pytest.param((*AS_PID_1, *IN_TERMINAL, *APP), POD, id="terminal"),
        pytest.param((*AS_PID_1, *APP), POD | {"CI": "true"}, id="CI"),
        pytest.param((*AS_PID_1, sys.executable, "-m", "unittest", "app"), POD, id="unittest"),
        pytest.param((*AS_PID_1, sys.executable, "-c", "import django.test.runner, app"), POD, id="Django"),
        pytest.param((*AS_UNIT, sys.executable, "-m", "pytest", "-qs", "app.py"), {}, id="pytest"),
        pytest.param((*AS_UNIT, sys.executable, "-c", "import ipykernel, app"), {}, id="notebook"),
        pytest.param((*AS_UNIT, *APP), {"RAFTCOORD_REQUIRE_ADDRESS": "0"}, id="waived"),
    ],
)
def test_other_programs_start_a_private_cluster(run, command, variables):
    done = run(command, variables)
    assert done.stdout == "private cluster\n", done.stderr


@pytest.mark.parametrize("variable", ["RAFTCOORD_TOKEN", "RAFTCOORD_TOKEN_FILE", "RAFTCOORD_CLIENT_CERT"])
def test_unattended_process_with_a_credential_fails(run, variable):
    done = run(APP, {variable: "x"})
    assert (done.returncode, done.stdout) == (1, "")
    assert "has a token or certificate, so it is meant for an existing cluster. Set RAFT" in done.stderr


@pytest.mark.parametrize(("first_process", "is_refused"), [("pause", True), ("sleep", False)])
def test_pods_command_fails_but_docker_exec_does_not(run, tmp_path, first_process, is_refused):
    def children():
        return Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text().split()

    run((*AS_PID_1, "true"), {})  # skips without root
    program = shutil.copy(shutil.which("sleep"), tmp_path / first_process)
    with subprocess.Popen([*AS_PID_1, program, "600"]) as container:
        try:
            assert eventually(children)
            assert eventually(
                lambda: Path(f"/proc/{children()[0]}/comm").read_text().strip() == first_process
            )
            enter = "nsenter", "--target", children()[0], "--pid", "--mount"
            done = run((*enter, sys.executable, str(tmp_path / "app.py")), {})
        finally:
            container.kill()
    assert ("Under a container runtime" in done.stderr, not done.stdout) == (is_refused, is_refused)


def test_readme_example_runs_as_a_containers_main_program(run):
    blocks = blocks_of((Path(__file__).parents[2] / "README.md").read_text("utf-8"))
    first = next(index for index, block in enumerate(blocks) if block.kind == "python")
    done = run((*AS_PID_1, sys.executable, "-c", blocks[first].text), {})
    assert done.stdout == blocks[first + 1].text, done.stderr


def test_only_a_second_copy_of_the_same_command_fails(run, tmp_path):
    (tmp_path / "other").mkdir()
    env = {"TMPDIR": str(tmp_path), "STAY": "1"}
    options = {"cwd": tmp_path, "env": env, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with contextlib.ExitStack() as copies:
        for command in APP, (sys.executable, "-c", "import app"):
            assert copies.enter_context(subprocess.Popen(command, **options)).stdout.readline()
        done = run((sys.executable, "./app.py"), {})
        assert done.stdout == ""
        assert "Another copy of this command is running" in done.stderr
        assert "`raftcoord up`" in done.stderr
        assert run((*APP, "other input"), {}).stdout
        assert run(("sh", "-c", 'cd other; exec "$0" ../app.py', sys.executable), {}).stdout
        assert run((sys.executable, "-c", "import app"), {}).stdout
        assert run(APP, {"RAFTCOORD_REQUIRE_ADDRESS": "0"}).stdout
    assert run(APP, {}).stdout
