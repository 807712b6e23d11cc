"""Workload that backs up the running cluster to a real file, and restores it with the CLI.

Checked invariants:
  1. A backup is intact, and contains the writes that were acknowledged before it was requested.
  2. It can be restored.
"""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from raftcoord import aio
from raftcoord.admin.admin import Admin
from simulator.caller import Caller
from simulator.kind import Call
from simulator.os_patches import run_command
from simulator.programs import call_on_thread
from simulator.records import succeeded
from simulator.scenarios.scenario import Step


def _backup_and_restore(address: str, mark: str) -> str:
    """Take a backup and restore it. Return a description of the problem, or "" if there is none."""
    with TemporaryDirectory() as directory:
        file, restored = f"{directory}/store.backup", Path(directory, "restored")
        Admin(address).backup(file)
        inspect_result = run_command("backup", "inspect", file)
        restore_result = run_command("restore", file, "--data-dir", str(restored), "--name", "n1")
        if inspect_result.code or restore_result.code:
            return f"{inspect_result} {restore_result}"
        stored = b"".join(path.read_bytes() for path in restored.rglob("*.snap"))
        return "" if mark.encode() in stored else f"it does not contain {mark}"


async def _take(caller: Caller, step: Step, value: str) -> None:
    client = caller.objects.client
    marker_record = await caller.call(step, "set", value, aio.Variable(step.name, client=client).set(value))
    if not succeeded(marker_record):
        return
    record = await caller.call(
        step, "take_backup", None, call_on_thread(lambda: _backup_and_restore(client.address, value))
    )
    if succeeded(record) and record.result:
        caller.fail("backups", f"{caller.host.name} took a bad backup: {record.result}")


CALLS: Final = (Call("take_backup", 1, _take),)
