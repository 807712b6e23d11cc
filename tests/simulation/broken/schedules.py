"""Broken variants: schedules, in the machine and in programs of release 0.2.0."""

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
    """A program of release 0.2.0 puts the item that is due also if another one was faster."""
    with patched(compat_handle, Commit=lambda conditions, changes: Commit([], changes)):
        yield


@variant
def turns_of_older_leaders_count() -> Iterator[None]:
    """What a leader logs is put whatever has been put before."""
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
    """The cluster does not tell programs of release 0.2.0 until when it has put the items."""
    with patched(Variables, set_schedule_marker=lambda *_, **__: None):
        yield
