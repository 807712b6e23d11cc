"""A service starts no private cluster, but scripts, terminals, notebooks, tests and CI jobs do."""

import os
import shutil
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")]

# Three replicas for each case would take minutes, so the program ends when they are about to start.
APPLICATION = """
import os, raftcoord
from raftcoord.local import local_cluster
def start():
    print("private cluster", flush=True)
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
MARKERS = "ECS_CONTAINER_METADATA_URI_V4", "K_SERVICE", "CLOUD_RUN_JOB", "CLOUD_RUN_WORKER_POOL"


def named(name):
    """Return the start of a command that runs the rest as a child of a process with this name."""
    return f"./{name}", "-c", '"$@"; exit', name


@pytest.fixture
def run(tmp_path):
    (tmp_path / "app.py").write_text(APPLICATION)
    for name in "cron", "supervisord", "tini", "uv":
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
        ((*AS_PID_1, *APP), POD, "KUBERNETES_SERVICE_HOST"),
        ((*AS_PID_1, *named("tini"), *IN_SHELL, *APP), POD, "KUBERNETES_SERVICE_HOST"),
        *(((*AS_PID_1, *APP), {marker: "x"}, marker) for marker in MARKERS),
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
        pytest.param((*AS_PID_1, *APP), {}, id="docker run"),
        pytest.param((*IN_SHELL, *APP), POD | {"SYSTEMD_EXEC_PID": "1"}, id="inherited variables"),
        pytest.param((*AS_PID_1, *IN_PYTHON, *IN_SHELL, *APP), POD, id="sandbox in a pod"),
        pytest.param((*AS_UNIT, *IN_PYTHON, *APP), {}, id="child of a unit"),
        pytest.param((*AS_PID_1, "sh", "-c", 'sleep 60 & "$@"; exit', "sh", *APP), POD, id="later child"),
        pytest.param((*AS_PID_1, *IN_TERMINAL, *APP), POD, id="terminal"),
        pytest.param((*AS_PID_1, *APP), POD | {"CI": "true"}, id="CI"),
        pytest.param((*AS_PID_1, sys.executable, "-m", "unittest", "app"), POD, id="unittest"),
        pytest.param((*AS_UNIT, sys.executable, "-m", "pytest", "-qs", "app.py"), {}, id="pytest"),
        pytest.param((*AS_UNIT, sys.executable, "-c", "import ipykernel, app"), {}, id="notebook"),
        pytest.param((*AS_UNIT, *APP), {"RAFTCOORD_REQUIRE_ADDRESS": "0"}, id="waived"),
    ],
)
def test_other_programs_start_a_private_cluster(run, command, variables):
    done = run(command, variables)
    assert done.stdout == "private cluster\n", done.stderr
