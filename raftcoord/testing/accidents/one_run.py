"""One run of a test: builds the simulated world, and runs the test and its fixtures as a program there."""

from __future__ import annotations

import gc
import sys
import traceback
import warnings
from typing import Any, Final

import pytest
from _pytest.runner import runtestprotocol

from raftcoord.testing.accidents.calls import watch_calls
from raftcoord.testing.accidents.checked_replica import Replica
from raftcoord.testing.accidents.program import ProgramHost
from raftcoord.testing.accidents.report import Story
from raftcoord.testing.accidents.run import Accidents
from raftcoord.testing.accidents.shared_clients import share_clients
from raftcoord.testing.accidents.worker import REPLICAS, Outcome, Task
from raftcoord.testing.raft_checks.safety import RaftChecks
from raftcoord.testing.world import stdlib_patches
from raftcoord.testing.world.hosts import ReplicaHost, server_config
from raftcoord.testing.world.programs import with_programs
from raftcoord.testing.world.violation import Violation
from raftcoord.testing.world.world import World

WAITS_S_MAX: Final = 300.0  # of simulated time, for a test whose programs have ended
_NOT_OF_THE_TEST: Final = ("/raftcoord/", "/_pytest/", "/pluggy/", "/threading.py")  # in a stack
SEGMENT_BYTES: Final = 64 * 1024  # of the log: a new file is written in full

_running: list[Accidents] = []


def running() -> Accidents:
    """Return what the fixture is in this run."""
    return _running[0]


def new_world(seed: int) -> World[ReplicaHost]:
    """Return a world with replicas that have not started."""
    world: World[ReplicaHost] = World(seed)
    checks = RaftChecks(len(REPLICAS), founders=REPLICAS)
    for number, name in enumerate(REPLICAS, start=1):
        world.replicas[name] = replica = Replica(
            name,
            server_config(name, REPLICAS, ops_listen="", segment_bytes=SEGMENT_BYTES),
            number=number,
            seed=seed,
            scheduler=world.scheduler,
            network=world.network,
        )
        replica.checks = checks
    return world


def warm_up() -> None:
    """Let replicas run for a moment: what they make once for each process, all runs find ready."""
    world = new_world(0)
    for host in world.replicas.values():
        host.start()
    world.scheduler.run(1.0)
    world.close()


def run_item(item: Any, task: Task) -> Outcome:
    """Run a test under a seed. This changes the process for good, which should end after it."""
    gc.disable()  # destructors must run when the run decides it, and not when memory does
    stdlib_patches.chance.begin(task.seed)
    world, story = new_world(task.seed), Story()
    accidents = Accidents(world, story, frozenset(task.left_out))
    _running[:] = [accidents]
    watch_calls(accidents.on_answer)
    share_clients()
    reports: list[pytest.TestReport] = []
    test = ProgramHost(
        world,
        "the test",
        lambda: reports.extend(runtestprotocol(item, log=False, nextitem=None)),
        number=0,
        tell=accidents.tell,
        on_end=lambda: None,
    )
    with with_programs(), warnings.catch_warnings():
        for host in world.replicas.values():
            host.start()
        test.start()
        try:
            while not test.is_done:
                world.scheduler.run(world.scheduler.now + WAITS_S_MAX, lambda: test.is_done)
                if not test.is_done and accidents.idle_s > WAITS_S_MAX:
                    return _waiting(test, accidents, story)
        except Violation as violation:
            return _of_raftcoord(violation, accidents, story)
    if test.error is not None:
        raise test.error
    return _judged(reports, accidents, story)


def _waiting(test: ProgramHost, accidents: Accidents, story: Story) -> Outcome:
    """Say where a test waits for what no program will do any more."""
    assert test.process is not None
    frame = sys._current_frames()[test.process.loop.program.main_thread.ident]
    lines = traceback.format_stack(frame)
    place = "".join(line for line in lines if not any(folder in line for folder in _NOT_OF_THE_TEST))
    return Outcome(
        failure=f"{place}\nThe test waits here, and nothing has happened for {WAITS_S_MAX:g} s.",
        kind="waits",
        struck=accidents.struck,
        lines=story.as_data(),
    )


def _of_raftcoord(violation: Violation, accidents: Accidents, story: Story) -> Outcome:
    return Outcome(
        failure=str(violation),
        kind="raftcoord",
        struck=accidents.struck,
        lines=story.as_data(),
    )


def _judged(reports: list[pytest.TestReport], accidents: Accidents, story: Story) -> Outcome:
    for report in reports:
        if report.skipped:
            reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longreprtext
            return Outcome(failure=reason.removeprefix("Skipped: "), kind="skipped")
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            message = getattr(crash, "message", report.longreprtext)
            if message.startswith("assert "):  # its numbers differ with each accident that is left out
                message = "AssertionError"
            return Outcome(
                failure=report.longreprtext,
                kind=message.partition(":")[0].partition("\n")[0],
                struck=accidents.struck,
                lines=story.as_data(),
                output=report.capstdout + report.capstderr,
            )
    return Outcome(struck=accidents.struck)
