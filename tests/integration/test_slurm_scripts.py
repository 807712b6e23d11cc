"""The scripts of the Slurm guide, without Slurm. `make test-slurm` runs them on the real scheduler.

That cluster tracks processes through /proc. With cgroups, Slurm signals only the batch process instead.
"""

import contextlib
import os
import re
import signal
import sys
from pathlib import Path

import psutil
import pytest

from raftcoord import Client, Queue
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SCRIPTS = ROOT / "cluster/slurm"
WORKERS = {"shell": ["bash", "worker.sbatch"], "python": [sys.executable, "worker.py"]}
SIMULATION = """
import pathlib, time

def simulate(item):
    try:
        pathlib.Path(f"started-{item}").touch()
        while not pathlib.Path("finish").exists():
            time.sleep(0.05)
    except SystemExit:
        time.sleep(0.5)
        pathlib.Path("checkpoint").touch()
        raise
"""
SIMULATE = f"""#!{sys.executable}
import signal, sys
from simulation import simulate

signal.signal(signal.SIGTERM, lambda *_: (signal.signal(signal.SIGTERM, signal.SIG_IGN), sys.exit(99)))
simulate(sys.argv[1])
"""
CLAIM_UNTIL_SIGTERM = f"""#!{sys.executable}
import pathlib, signal, time

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
pathlib.Path("started").touch()
signal.sigwait([signal.SIGTERM])
time.sleep(0.5)
pathlib.Path("checkpoint").touch()
"""


@pytest.mark.text
def test_slurm_guide_links_the_shipped_scripts():
    page = (ROOT / "docs/integrations/slurm.md").read_text()
    linked = set(re.findall(r"\(\.\./\.\./cluster/slurm/(.+?)\)", page))
    assert linked == {path.name for path in SCRIPTS.glob("*.*")}


@contextlib.contextmanager
def job(directory, command, programs, **environment):
    """Run a batch script, with `programs` in its directory and on its PATH."""
    for name, text in ({path.name: path.read_text() for path in SCRIPTS.glob("*.*")} | programs).items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)
    path = os.pathsep.join((str(directory), os.path.dirname(sys.executable), os.environ["PATH"]))
    environment = os.environ | environment | {"PATH": path}
    batch = psutil.Popen(command, cwd=directory, env=environment, start_new_session=True)
    try:
        yield batch
    finally:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(batch.pid, signal.SIGKILL)
        batch.wait()


@pytest.fixture
def tasks(cluster, tmp_path):
    with Client(cluster, namespace=str(tmp_path), session_ttl="1m") as client:
        tasks = Queue("tasks", client=client, retry_delay=0)
        tasks.put_many([1, 2])
        yield tasks


@pytest.fixture
def store(tasks, tmp_path):
    """The variables that lead a job to `tasks`."""
    return {"RAFTCOORD_ADDRESS": tasks.client.address, "RAFTCOORD_NAMESPACE": str(tmp_path)}


@pytest.fixture(params=WORKERS)
def worker(request, store, tmp_path):
    """A worker job that is running its first task."""
    programs = {"simulation.py": SIMULATION, "simulate": SIMULATE}
    with job(tmp_path, WORKERS[request.param], programs, **store) as batch:
        assert eventually((tmp_path / "started-1").exists)
        yield batch


@pytest.mark.parametrize("tracking", ["cgroup", "cgroup after a warning", "linuxproc"])
def test_terminated_worker_lets_its_task_checkpoint_and_returns_its_item(worker, tasks, tmp_path, tracking):
    if "warning" in tracking:
        worker.send_signal(signal.SIGUSR1)
    for process in [worker, *(worker.children(recursive=True) if tracking == "linuxproc" else ())]:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.terminate()
    worker.wait(60)  # Slurm now kills whatever is left
    assert (tmp_path / "checkpoint").exists()
    assert (tasks.qsize(), [*tmp_path.glob("started-*")]) == (2, [tmp_path / "started-1"])


def test_warned_worker_finishes_its_task_and_starts_no_other(worker, tasks, tmp_path):
    worker.send_signal(signal.SIGUSR1)
    (tmp_path / "finish").touch()
    worker.wait(60)
    assert (tasks.qsize(), tasks.unfinished()) == (1, 1)


def test_shell_worker_waits_for_the_checkpoint_if_signals_arrive_together(tmp_path):
    """Bash mishandles a signal that arrives just after another has interrupted its `wait`."""
    with job(tmp_path, WORKERS["shell"], {"raftcoord": CLAIM_UNTIL_SIGTERM}) as batch:
        assert eventually((tmp_path / "started").exists)
        for number in [signal.SIGUSR1] * 2000 + [signal.SIGTERM] + [signal.SIGUSR1] * 2000:
            os.kill(batch.pid, number)
        batch.wait(60)
        assert (tmp_path / "checkpoint").exists()


def test_shell_worker_forwards_a_sigterm_that_arrives_just_before_a_claim(tmp_path):
    hook = """trap '[[ $BASH_COMMAND != "raftcoord queue claim"* ]] || kill $$' DEBUG"""
    programs = {"raftcoord": CLAIM_UNTIL_SIGTERM, "hook": hook}
    with job(tmp_path, WORKERS["shell"], programs, BASH_ENV="./hook") as batch:
        assert batch.wait(60) == 0  # without the signal, the claim never ends


def test_warned_shell_worker_does_not_ask_for_the_queue_size(tmp_path):
    warned_and_empty = "#!/bin/sh\necho $2 >> calls; kill -USR1 $PPID; exit 124"
    with job(tmp_path, WORKERS["shell"], {"raftcoord": warned_and_empty}) as batch:
        batch.wait(60)
    assert (tmp_path / "calls").read_text().split() == ["claim"]


def test_shell_worker_fails_if_its_program_is_missing(store, tmp_path):
    with job(tmp_path, WORKERS["shell"], {}, **store) as batch:
        assert batch.wait(60) == 1


def test_shell_worker_does_not_mistake_an_outage_for_an_empty_queue(tmp_path):
    outage_then_empty = """#!/bin/sh
        echo $2 >> calls
        test $2 = size || exit 124
        test $(wc -l < calls) -gt 2 && echo 0
    """
    with job(tmp_path, WORKERS["shell"], {"raftcoord": outage_then_empty, "sleep": "#!/bin/sh"}) as batch:
        batch.wait(60)
    assert (tmp_path / "calls").read_text().split() == ["claim", "size", "claim", "size"]


def test_store_waits_while_its_predecessor_is_completing_or_slurm_does_not_respond(tmp_path):
    commands = {
        "squeue": 'echo squeue >> calls; case $(($(wc -l < calls))) in 1) echo "1 CG" ;; 2) exit 1 ;; esac',
        "scontrol": "printf 'n1\\nn2\\nn3\\n'",
        "srun": "echo srun >> calls",
        "openssl": "",
        "raftcoord": "",
        "sleep": "",
    }
    programs = {name: f"#!/bin/sh\n{text}\n" for name, text in commands.items()}
    with job(tmp_path, ["bash", "store.sbatch"], programs, SLURM_JOB_ID="2", SLURM_JOB_NAME="store") as batch:
        assert batch.wait(60) == 0
    assert (tmp_path / "store/calls").read_text().split() == ["squeue", "squeue", "squeue", "srun"]
    assert (tmp_path / "store/address").read_text().split() == ["n1:24004", "n2:24004", "n3:24004"]
