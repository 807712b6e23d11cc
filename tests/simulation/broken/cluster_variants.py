"""Planted bugs in mixed-release clusters and in the corruption check."""

from collections.abc import Generator, Iterator
from typing import Any

from raftcoord.machine import Applied, MachineError
from raftcoord.machine.cluster import ClusterOperations
from raftcoord.machine.machine import Machine
from raftcoord.machine.snapshot import SnapshotSuperseded
from raftcoord.protocol.errors import Code
from raftcoord.protocol.versions import Release
from raftcoord.server.admin import upgrade
from simulator.faults.mixed_versions import Mark
from tests.simulation.broken.registry import patched, variant


@variant
def unknown_entry_skipped() -> Iterator[None]:
    """A replica skips a log entry that its release does not understand."""
    apply_entry = Machine.apply_entry

    def broken(machine: Any, payload: bytes) -> Applied:
        try:
            return apply_entry(machine, payload)
        except MachineError:
            return Applied()

    with patched(Machine, apply_entry=broken):
        yield


@variant
def version_checked_by_each_replica() -> Iterator[None]:
    """The leader logs every operation, and each replica rejects those that its own release does not know."""
    apply_entry = Machine.apply_entry

    def broken(machine: Any, payload: bytes) -> Applied:
        try:
            return apply_entry(machine, payload)
        except MachineError:
            return Applied(results=[(int(Code.UPGRADE_NEEDED), None)])

    with patched(Machine, apply_entry=broken), patched(Mark, since=1):
        yield


@variant
def version_raised_without_full_support() -> Iterator[None]:
    """The cluster version is raised to the newest that any replica supports, regardless of the others."""

    def broken(version: int, members: Any, reports: Any) -> int:
        known: list[int] = [report.version for report in reports.values()]
        return max(version, *known)

    with patched(upgrade, next_version=broken):
        yield


@variant
def hash_check_uses_later_state() -> Iterator[None]:
    """A replica hashes its state as of the start of hashing, instead of as of the check's log entry."""
    make = ClusterOperations.__init__

    def broken(self: Any, context: Any, release: Release, *, run: Any, freeze: Any) -> None:
        def late() -> Generator[bytes]:
            yield b""
            if not context.cow.is_at_rest:
                raise SnapshotSuperseded
            yield from freeze()

        make(self, context, release, run=run, freeze=late)

    with patched(ClusterOperations, __init__=broken):
        yield


@variant
def state_drifts() -> Iterator[None]:
    """Variable values change spontaneously on some replicas."""
    apply = Machine.apply

    def broken(machine: Any, now_ms: int, commands: Any) -> Applied:
        applied = apply(machine, now_ms, commands)
        if machine.run_id % 3 == 0:
            [variables] = [kind.table for kind in machine._kinds if kind.tag == "variables"]
            for variable in variables.values():
                variable.value = variable.value and b"\x07"
        return applied

    with patched(Machine, apply=broken):
        yield
