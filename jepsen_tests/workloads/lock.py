"""Locks that guard a file outside of the store, by which two holders at a time would be seen.

Whoever holds the lock reads the number in the file, and writes the next one a moment later. The file takes a
fence with each access, and refuses those that are smaller than one that it has met. So a holder whose lock
was lost can do no harm. But if a release succeeds, its holder had the lock all the time: then the file has
refused him nothing.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from jepsen_tests.clients.worker import Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.holding import acquire, check_releases, check_shares, hold, records_of, release
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key, run_check
from raftcoord.testing.simulation.kinds import lock as checks

_WIDTH: Final = 20
_GRANTS: Final = {"acquire": checks.KIND.grants["acquire"]}


class FencedFile:
    """A number in a file, and the largest fence that it has met."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def access(self, fence: int, number: int | None = None) -> int:
        """Return the number; with `number`, write it, which must be the next one.

        Raises:
            Refused: a later holder was here, or somebody else wrote.
        """
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o644)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            newest, present = map(int, os.pread(descriptor, 2 * _WIDTH, 0).split() or (0, 0))
            if fence < newest:
                raise Refused(f"fence {newest} was here")
            if number is not None and number != present + 1:
                raise Refused(f"{present} was written meanwhile")
            written = present if number is None else number
            os.pwrite(descriptor, f"{fence:>{_WIDTH - 1}} {written:>{_WIDTH}}".encode(), 0)
            return written
        finally:
            os.close(descriptor)


class Lock:
    """Locks of one holder."""

    description = "locks that guard a file outside of the store, with fences"

    async def step(self, worker: Worker) -> None:
        key = worker.key("lock", 3.0)
        if not worker.take_call_budget(key):
            return
        lock = await worker.objects.make_handle("Lock", key)
        granted = await acquire(worker, lock, "acquire", key, lock.acquire)
        if granted.is_ok:
            await worker.call("write_file", key, granted.result, _write(worker, key, granted.result))
            await release(worker, lock, "release", key, granted)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Take every lock once more: none may have stayed held."""
        for key in sorted(keys.get("acquire", set())):
            lock = await worker.objects.make_handle("Lock", key)
            granted = await acquire(worker, lock, "acquire", key, lock.acquire, waits=False)
            if granted.is_ok:
                await release(worker, lock, "release", key, granted)

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        yield from check_releases(calls)
        yield from check_shares(calls, _GRANTS)
        for key, key_calls in group_by_key(calls, {"acquire", "release", "write_file"}).items():
            if all(call.f != "acquire" for call in key_calls):
                continue  # a lock of another workload
            yield from _check_file(key, key_calls)
            records = records_of(call for call in key_calls if call.f != "write_file")
            yield from run_check(key_calls, checks.check_locks, records)


async def _write(worker: Worker, key: str, fence: int) -> int:
    file = FencedFile(worker.shared_dir / key)
    number = file.access(fence)
    await hold(worker)
    return file.access(fence, number + 1)


def _check_file(key: str, calls: Sequence[Call]) -> Iterable[Problem]:
    released = {call.value for call in calls if call.f == "release" and call.type == "ok"}
    written: dict[int, Call] = {}
    for call in calls:
        if call.f != "write_file":
            continue
        if call.is_refused and call.value in released:
            yield Problem(
                what="one holder",
                text=f"{key}: fence {call.value} was held until its release, and yet: {call.error}",
                calls=[other for other in calls if abs(other.called_at - call.called_at) < 1e8],
            )
        if call.type == "ok":
            other = written.setdefault(call.result, call)
            if other is not call:
                yield Problem(what="one holder", text=f"{key}: {other} and {call}", calls=[other, call])


WORKLOAD: Final = Lock()
