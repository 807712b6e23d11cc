"""Planted bugs in schedules, in the state machine and in 0.2.0 clients."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from broken.registry import patched, variant
from raftcoord.objects.schedule import compat_handle
from raftcoord.objects.schedule.state import Schedules
from raftcoord.objects.store.operations import Commit
from raftcoord.objects.variable.state import Variables


@variant
def released_schedule_without_condition() -> Iterator[None]:
    """A 0.2.0 client enqueues a scheduled run even if another client already has."""
    with patched(compat_handle, Commit=lambda conditions, changes: Commit([], changes)):
        yield


@variant
def turns_of_older_leaders_count() -> Iterator[None]:
    """Every scheduled run that a leader proposes is enqueued, even if it already was."""
    take_turn = Schedules._take_turn

    def broken(schedules: Any, turn: Any, now_ms: int) -> Any:
        schedule = schedules.table.get(turn.name)
        if schedule is not None:
            turn = msgspec.structs.replace(turn, seen_ms=schedule.last_ms)
        with patched(Variables, schedule_marker_ms=lambda *_: 0):
            return take_turn(schedules, turn, now_ms)

    with patched(Schedules, _take_turn=broken):
        yield


@variant
def released_programs_not_told() -> Iterator[None]:
    """The cluster does not tell 0.2.0 clients which scheduled runs it has enqueued."""
    with patched(Variables, set_schedule_marker=lambda *_, **__: None):
        yield
