"""Resetting any state for a restored cluster ends all sessions and leaves other data unchanged.

Properties:
  1. No session, hold, wait or loan remains.
  2. Everything else is as if the sessions had ended normally.
  3. Every number issued afterwards is greater than the requested minimum.
"""

from typing import Any

import pytest
from hypothesis import given, settings

from raftcoord.machine import Machine
from raftcoord.machine.snapshot import read_values
from raftcoord.protocol.sessions import ExpireSessions
from tests.property.machine_actions import Open, Step, played, steps, steps_of_seed
from tests.support.hypothesis_profiles import examples
from tests.support.machine_harness import by_leader, entry, restored
from tests.support.machine_harness import snapshot as whole

NUMBER = 1_700_000_000_000_000


def without_sessions(machine: Machine) -> Machine:
    """End all sessions through the log."""
    everyone = [view.id for view in machine.sessions()]
    machine.apply_entry(entry(machine.now_ms, by_leader(ExpireSessions(everyone))))
    return machine


def objects_of(machine: Machine) -> dict[str, list[Any]]:
    """Return all objects by kind, without the numbers that the store assigned to them."""
    header, *values = read_values([whole(machine)])
    objects: dict[str, list[Any]] = {}
    for kind, count in header[-1]:
        objects[kind], values = values[:count], values[count:]
    for fields in objects.get("queues", []) + objects.get("topics", []):
        del fields[2], fields[8:]  # the creation number or next offset, and a topic's gaps
    return objects


def check(log: list[Step]) -> None:
    machine, player = played(log)
    expected = without_sessions(restored(whole(machine)))
    machine = restored(whole(machine))
    machine.reset_for_restore(NUMBER)
    assert machine.is_at_rest
    assert machine.counts() == expected.counts()
    assert machine.next_deadline_ms() == expected.next_deadline_ms()
    assert objects_of(machine) == objects_of(expected)
    again = restored(whole(machine))
    assert whole(again) == whole(machine)
    player.clients.clear()
    applied = player.play(again, Open(9))
    assert applied.opened[0].id > NUMBER


@settings(max_examples=examples(60), deadline=None, print_blob=True)
@given(log=steps)
def test_restore_reset_ends_sessions_and_keeps_data_for_random_state(log: list[Step]) -> None:
    check(log)


@pytest.mark.parametrize("seed", range(40))
def test_restore_reset_ends_sessions_and_keeps_data_after_long_run(seed: int) -> None:
    source = steps_of_seed(seed)
    check([next(source) for _ in range(60 + 5 * seed)])
