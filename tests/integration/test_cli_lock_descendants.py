"""A guarded command's descendants end with its lock, lease or claim, under cron and in a real terminal."""

import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from raftcoord import Client, Lock, Queue
from raftcoord.cli import guarded_command
from raftcoord.local.lifeline import Lifeline
from raftcoord.local.local_cluster import LocalCluster
from tests.integration.guarded_script import CRON, TERMINAL, Script
from tests.integration.processes import is_alive
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")]


@pytest.fixture
def script(cluster: LocalCluster, client: Client, tmp_path: Path) -> Iterator[Script]:
    with contextlib.ExitStack() as stack:
        yield Script(cluster, client, tmp_path, stack)


@pytest.mark.parametrize(
    ("place", "event", "code"),
    [
        (CRON, "loss", 125),
        (CRON, "SIGTERM", 143),
        (CRON, "SIGINT", 130),
        (CRON, "SIGKILL", -9),
        (TERMINAL, "loss", 125),
        (TERMINAL, "SIGTERM", 143),
        (TERMINAL, "SIGKILL", -9),
        (TERMINAL, "kill-group", -9),
    ],
)
def test_descendants_are_stopped_but_not_a_service_or_a_bystander(
    script: Script, place: str, event: str, code: int
) -> None:
    text = """
        setsid sh -c './job service stubborn; true' &
        (./job stray stubborn group &)
        timeout 1h env -i ./job timed stubborn &
        ./job plain stubborn &
        wait
    """
    script.start(place, text, grace="100ms", before="./job bystander stubborn group &")
    jobs = {name: script.job(name) for name in ("service", "bystander", "stray", "timed", "plain")}
    assert script.end(event) == code
    assert [name for name, pid in jobs.items() if is_alive(pid)] == ["service", "bystander"]
    assert script.signals("service") == script.signals("bystander") == []


@pytest.mark.parametrize("verb", ["multilock", "rwlock read", "rwlock write", "semaphore run", "queue claim"])
def test_every_guarded_command_stops_a_job_under_timeout(script: Script, client: Client, verb: str) -> None:
    Queue(script.name, client=client).put("item")
    script.start(CRON, "timeout 1h ./job a; true", verb=verb)
    job = script.job("a")
    assert (script.end("SIGTERM"), is_alive(job)) == (143, False)


@pytest.mark.parametrize("event", ["loss", "SIGKILL"])
def test_descendants_of_a_command_that_clears_its_environment_are_stopped(script: Script, event: str) -> None:
    script.start(CRON, "exec env -i sh -c './job a group; true'")
    job = script.job("a")
    script.end(event)
    assert not is_alive(job)


@pytest.mark.parametrize(
    ("place", "text"),
    [
        (CRON, "./job a; true"),
        (CRON, "./job a group; true"),
        (CRON, "./cli lock inner --kill-after 10m -- sh -c './job a; true'; true"),
        (TERMINAL, "exec ./job a"),
        (TERMINAL, "sh -c './job a; true'; true"),
        (TERMINAL, "timeout 1h sh -c './job a; true'; true"),
        (TERMINAL, "trap 'sleep 0.2; kill $!; wait' TERM; ./job a & wait"),
        (TERMINAL, "./cli lock inner --kill-after 10m -- sh -c './job a; true'; true"),
    ],
)
def test_job_gets_exactly_one_sigterm(script: Script, place: str, text: str) -> None:
    script.start(place, text)
    job = script.job("a")
    assert (script.end("loss"), is_alive(job), script.signals("a")) == (125, False, ["SIGTERM"])


def test_ctrl_c_spares_processes_that_would_survive_it_without_the_wrapper(script: Script) -> None:
    text = "nohup ./job service stubborn >/dev/null & ./job shielded group & wait"
    script.start(TERMINAL, text, grace="100ms")
    jobs = [script.job("service"), script.job("shielded")]
    assert script.end("ctrl-c") == 130
    assert all(map(is_alive, jobs))
    assert eventually(lambda: script.signals("service"))
    assert (script.signals("service"), script.signals("shielded")) == (["SIGINT"], [])


def test_lock_is_held_during_the_grace_period_and_a_killed_wrapper_still_stops_the_job(
    script: Script, client: Client
) -> None:
    script.start(CRON, "./job a stubborn group; true")
    job = script.job("a")
    script.cause("SIGTERM")
    assert eventually(lambda: script.signals("a"))
    assert Lock(script.name, client=client).locked()
    script.end("SIGKILL")
    assert not is_alive(job)


@pytest.mark.parametrize(
    ("place", "text"), [(TERMINAL, "nohup ./job a >/dev/null & wait"), (CRON, "./job a group & wait")]
)
def test_service_survives_a_hangup(script: Script, place: str, text: str) -> None:
    script.start(place, text)
    job = script.job("a")
    assert (script.end("SIGHUP"), is_alive(job), script.signals("a")) == (129, True, [])


WARNED = "trap 'echo >> warned' USR1 USR2; ./job a & until test -e finish; do sleep 0.05; done"


@pytest.mark.parametrize(
    ("verb", "place", "event"),
    [
        ("lock", CRON, "SIGUSR1"),
        ("lock", TERMINAL, "SIGUSR2"),
        ("multilock", CRON, "SIGUSR2"),
        ("rwlock write", CRON, "SIGUSR1"),
        ("semaphore run", CRON, "SIGUSR2"),
        ("queue claim", CRON, "SIGUSR1"),
    ],
)
def test_warning_reaches_only_the_command_and_its_children_stop_when_it_exits(
    script, client, verb, place, event
):
    tasks = Queue(script.name, client=client)
    tasks.put("item")
    script.start(place, WARNED, verb=verb)
    job = script.job("a")
    script.cause(event)
    assert eventually((script.path / "warned").exists)
    assert (is_alive(job), script.signals("a"), script.wrapper.poll()) == (True, [], None)
    (script.path / "finish").touch()
    assert (script.wrapper.wait(60), is_alive(job), script.signals("a")) == (0, False, ["SIGTERM"])
    assert tasks.unfinished() == (verb != "queue claim")


def test_warning_does_not_start_the_grace_period(script, client):
    script.start(CRON, "trap 'sleep 0.5; exit 7' USR1; ./job a stubborn & wait", grace="10ms")
    job = script.job("a")
    assert (script.end("SIGUSR1"), is_alive(job)) == (7, False)


def test_children_of_a_shell_that_dies_of_a_warning_are_stopped(script):
    script.start(CRON, "./job a; true")
    job = script.job("a")
    assert script.end("SIGUSR1") == 128 + signal.SIGUSR1
    assert (is_alive(job), script.signals("a")) == (False, ["SIGTERM"])


def test_reaper_survives_every_signal_that_can_be_ignored(script):
    script.start(CRON, "./job a stubborn; true")
    job = script.job("a")
    (reaper,) = [
        each for each in psutil.Process(script.wrapper.pid).children() if os.getsid(each.pid) == each.pid
    ]
    for signum in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        reaper.send_signal(signum)
    script.end("SIGALRM")
    assert not is_alive(job)


def test_reaper_survives_a_signal_while_it_starts(monkeypatch):
    codes = []

    class SignalledLifeline(Lifeline):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            self._reaper.send_signal(signal.SIGUSR1)

        def close(self):
            super().close()
            codes.append(self._reaper.returncode)

    monkeypatch.setattr(guarded_command, "Lifeline", SignalledLifeline)
    has_no_mask = ("grep", "-Eq", r"SigBlk:\s+0+$", "/proc/self/status")
    command = guarded_command._GuardedProcess(has_no_mask, dict(os.environ), None)
    assert (command.run(guarded_command._LossFlag(), 1), codes) == (0, [0])
