"""A guarded command's job under `su`, `runuser` or `sudo` ends with its lock, or is named in a warning."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord import Client, Lock
from raftcoord.cli import guarded_command
from raftcoord.local.local_cluster import LocalCluster
from raftcoord.local.reaper import Descendants, Process, read_proc_stat, read_start_time
from tests.integration.guarded_script import CRON, TERMINAL, Script
from tests.integration.processes import is_alive
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc"),
    pytest.mark.skipif(sys.platform == "linux" and os.geteuid() != 0, reason="only root can switch users"),
]

SU = "su -s /bin/sh nobody -c"  # for root, it would open no new session
AS_NOBODY = "setpriv --reuid=65534 --regid=65534 --clear-groups"
# The job of `guarded_script.py` for the shell, because another user may have no access to this Python.
JOB = """#!/bin/sh
trap 'echo SIGTERM >> $1.log; test "$2" = stubborn || left=8' TERM
left=6000
echo $$ > $1.log
while [ $((left -= 1)) -gt 0 ]; do sleep 0.05 & wait $!; done
"""
# Like `sudo` without a terminal: runs a job in its own process group, and forwards SIGTERM to it, late.
FAKE_SUDO = """#!/bin/sh
"$@" &
trap 'sleep 0.1; kill $!; wait $!' TERM
wait
"""


@pytest.fixture
def script(cluster: LocalCluster, client: Client, tmp_path: Path) -> Iterator[Script]:
    with contextlib.ExitStack() as stack:
        script = Script(cluster, client, tmp_path, stack)
        tmp_path.chmod(0o777)
        for name, text in {"job": JOB, "sudo": FAKE_SUDO}.items():
            (tmp_path / name).write_text(text)
            (tmp_path / name).chmod(0o755)
        yield script


@pytest.mark.parametrize(
    ("place", "event", "text"),
    [
        (CRON, "loss", f"exec {SU} './job a; true'"),
        (CRON, "SIGTERM", "runuser -s /bin/sh nobody -c 'env -i ./job a; true'; true"),
        (TERMINAL, "SIGTERM", f"""{SU} 'timeout 1h sh -c "./job a; true"; true'; true"""),
        (CRON, "SIGTERM", f"exec {SU} 'exec ./job a'"),
        (CRON, "SIGTERM", f"""exec {SU} './job a & trap "kill $!" TERM; wait'"""),
        (CRON, "SIGTERM", f"trap : TERM; {SU} './job a; true' | (trap '' TERM; cat)"),
        (CRON, "loss", "./sudo ./sudo ./job a; true"),
        (CRON, "SIGTERM", "./job a & exec ./sudo sleep 600"),
        (CRON, "SIGTERM", "(env -i ./job a &); exec ./sudo sleep 600"),
    ],
)
def test_job_gets_exactly_one_sigterm(script: Script, place: str, event: str, text: str) -> None:
    script.start(place, text)
    job = script.job("a")
    script.end(event)
    assert (is_alive(job), script.signals("a")) == (False, ["SIGTERM"])


def test_stopped_script_does_not_start_its_next_step(script: Script) -> None:
    script.start(CRON, """exec ./sudo sh -c 'sh -c "touch began; exec sleep 600"; touch next'""")
    assert eventually((script.path / "began").exists)
    script.end("SIGTERM")
    assert not (script.path / "next").exists()


@pytest.mark.parametrize("event", ["loss", "SIGKILL"])
def test_stubborn_job_is_killed_but_services_survive(script: Script, event: str) -> None:
    text = f"""
        {SU} 'nohup ./job finished stubborn >/dev/null 2>&1 &'
        setsid {SU} './job outer stubborn; true' &
        setsid ./job inherited stubborn &
        exec {SU} 'setsid ./job inner stubborn & (env -i ./job stray stubborn &); ./job a stubborn; true'
    """
    script.start(CRON, text, grace="100ms")
    services = ["finished", "outer", "inherited", "inner"]
    jobs = {name: script.job(name) for name in (*services, "stray", "a")}
    script.end(event)
    assert [name for name, pid in jobs.items() if is_alive(pid)] == services
    assert not any(map(script.signals, services))


def test_inherited_service_is_not_taken_for_a_job_that_has_gone(script: Script) -> None:
    (script.path / "su").write_text("#!/bin/sh\nsetsid ./job a &\nwait $!\nread line\n")
    (script.path / "su").chmod(0o755)
    command = ["sh", "-c", "setsid ./job inherited & exec ./su"]
    with subprocess.Popen(command, cwd=script.path, stdin=subprocess.PIPE) as su:
        descendants = Descendants(os.getsid(0), "tag")
        descendants.add(su.pid, read_start_time(su.pid))
        _, job = script.job("inherited"), script.job("a")
        assert job in [process.pid for process in descendants.find()]
        os.kill(job, signal.SIGKILL)
        assert eventually(lambda: not read_proc_stat(job))
        assert eventually(lambda: [process.pid for process in descendants.find()] == [su.pid], 5)


def test_job_is_found_after_su_has_ended_its_shell(script: Script) -> None:
    script.start(CRON, f"echo $$ > su.pid; exec {SU} 'echo $$ > shell.pid; env -i ./job a; true'")
    job = script.job("a")
    su, shell = (int((script.path / f"{name}.pid").read_text()) for name in ("su", "shell"))
    os.kill(su, signal.SIGTERM)  # as `kill %1` does
    assert eventually(lambda: not is_alive(shell))
    script.end("SIGKILL")
    assert not is_alive(job)


def start_without_permission(script: Script, place: str, text: str) -> int:
    """Start a wrapper that may not signal the job "a", which runs as another user. Return that job's PID."""
    under = "setpriv --bounding-set=-kill --inh-caps=-kill"
    script.start(place, text, grace="100ms", before="exec 2> errors;", under=under)
    return script.job("a")


def warnings_of(script: Script) -> list[str]:
    return [line for line in (script.path / "errors").read_text().splitlines() if line.startswith("warning")]


@pytest.mark.parametrize(("event", "code"), [("loss", 125), ("SIGTERM", 143), ("SIGHUP", 129)])
def test_job_that_cannot_be_stopped_is_named_and_keeps_the_lock(
    script: Script, client: Client, event: str, code: int
) -> None:
    job = start_without_permission(script, CRON, f"./job b stubborn & {AS_NOBODY} ./job a; true")
    own = script.job("b")
    script.cause(event)
    if event != "loss":
        assert eventually(lambda: warnings_of(script))
        assert not Lock(script.name, client=client).acquire(timeout=1)
        assert is_alive(job)
        os.kill(job, signal.SIGKILL)
    assert (script.wrapper.wait(60), is_alive(job)) == (code, event == "loss")
    assert not Lock(script.name, client=client).locked()
    (warning,) = warnings_of(script)
    named = re.search(r"PID ([\d ]+)", warning)[1].split()
    assert (str(job) in named, str(own) in named) == (True, False)
    assert warning.endswith("give raftcoord CAP_KILL")


def test_wrapper_stops_waiting_for_such_a_job_once_the_lock_is_lost(script: Script) -> None:
    job = start_without_permission(script, CRON, f"{AS_NOBODY} ./job a; true")
    script.cause("SIGTERM")
    assert eventually(lambda: warnings_of(script))
    script.cause("loss")
    assert (script.wrapper.wait(60), is_alive(job)) == (125, True)


def test_wrapper_waits_for_a_command_that_it_may_not_signal(script: Script, client: Client) -> None:
    job = start_without_permission(script, TERMINAL, f"exec {AS_NOBODY} ./job a")
    script.cause("SIGTERM")
    assert eventually(lambda: warnings_of(script))
    assert Lock(script.name, client=client).locked()
    script.cause("loss")
    assert eventually(lambda: len(warnings_of(script)) > 1)
    assert script.wrapper.poll() is None
    os.kill(job, signal.SIGKILL)
    assert (script.wrapper.wait(60), len(warnings_of(script))) == (125, 2)


def test_warning_advises_sudo_unless_root_and_omits_a_process_that_is_slow_to_die(monkeypatch, capsys):
    process = Process(os.getpid(), read_proc_stat(os.getpid()))
    guarded_command._warn_of_survivors([process])
    assert not capsys.readouterr().err
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(process, "send_signal", lambda signum: False)
    guarded_command._warn_of_survivors([process])
    assert capsys.readouterr().err.endswith("run raftcoord with sudo instead\n")
