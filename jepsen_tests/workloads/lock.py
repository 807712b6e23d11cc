"""Lock workload: each lock guards a file outside the store, which would reveal two concurrent holders.

The holder reads a counter from the file and writes the next value a moment later. Every access presents a
fencing token, and the file rejects tokens below the highest that it has seen, so a holder that lost its lock
can do no harm. But a successful release proves that the holder had the lock throughout, so the file must not
have rejected any of its accesses.

The holder also writes to the store, where its client must do the fencing: see `fenced_writes.py`.
"""

import fcntl
import os
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from jepsen_tests.clients.worker import Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.settings import CLOCK_DRIFT_MAX, SESSION_TTLS_S
from jepsen_tests.workloads.fenced_writes import WRITE, check_writes, first_sessions, writer
from jepsen_tests.workloads.holding import acquire, check_releases, check_shares, hold, records_of, release
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key, run_check
from raftcoord import LockLost
from simulator.kinds import lock as checks

_WIDTH: Final = 20
_GRANTS: Final = {"acquire": checks.KIND.grants["acquire"]}


class FencedFile:
    """A file that stores a counter and the highest fencing token that it has seen."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def access(self, fence: int, number: int | None = None) -> int:
        """Return the counter, after setting it to `number` if given.

        Raises:
            Refused: the fencing token is stale, or `number` is not the next value.
        """
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o644)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            newest, present = map(int, os.pread(descriptor, 2 * _WIDTH, 0).split() or (0, 0))
            if fence < newest:
                raise Refused(f"the file has already seen fencing token {newest}")
            if number is not None and number != present + 1:
                raise Refused(f"another client wrote {present} in the meantime")
            written = present if number is None else number
            os.pwrite(descriptor, f"{fence:>{_WIDTH - 1}} {written:>{_WIDTH}}".encode(), 0)
            return written
        finally:
            os.close(descriptor)


class Lock:
    """Uses exclusive locks."""

    description = "locks that guard a file outside the store with fencing tokens"

    async def step(self, worker: Worker) -> None:
        key = worker.key("lock", 3.0)
        if not worker.take_call_budget(key):
            return
        lock = await worker.objects.make_handle("Lock", key)
        granted = await acquire(worker, lock, "acquire", key, lock.acquire)
        if not granted.is_ok:
            return
        async with writer(worker, key, granted.result, scope="") as writes:
            await worker.call("write_file", key, granted.result, _write(worker, key, granted.result))
            await writes.write_around(0)
            released = await release(worker, lock, "release", key, granted)
            if isinstance(released.result, LockLost):
                await writes.write_as_leftover()

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Acquire every lock once more, to check that none is still held."""
        for key in sorted(keys.get("acquire", set())):
            lock = await worker.objects.make_handle("Lock", key)
            granted = await acquire(worker, lock, "acquire", key, lock.acquire, waits=False)
            if granted.is_ok:
                await release(worker, lock, "release", key, granted)

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        yield from check_releases(calls)
        yield from check_shares(calls, _GRANTS)
        sessions = first_sessions(calls)
        for key, key_calls in group_by_key(calls, {"acquire", "release", "write_file", WRITE}).items():
            if all(call.f != "acquire" for call in key_calls):
                continue  # this lock belongs to another workload
            yield from _check_file(key, key_calls)
            releases = [call for call in key_calls if call.f == "release" and call.type == "ok"]
            kept = {call.value for call in releases if call.session == sessions.get(call.client)}
            yield from check_writes(key_calls, kept)
            records = records_of(call for call in key_calls if call.f in ("acquire", "release"))
            records += records_of(_lapsed_grants(key_calls))
            yield from run_check(key_calls, checks.check_locks, records)


async def _write(worker: Worker, key: str, fence: int) -> int:
    file = FencedFile(worker.shared_dir / key)
    number = file.access(fence)
    await hold(worker)
    return file.access(fence, number + 1)


def _lapsed_grants(calls: Iterable[Call]) -> Iterable[Call]:
    """Yield a second acquire, with an unknown outcome, for each acquire that was retried as a new call.

    As the manual says, an idempotency key lives only as long as its lease. If the response to a grant is lost
    and the lease expires, the retry is a new acquire, and others may have found the lock held in between.
    Likewise, a waiting call and any call of Dask's classes are retried in a new session, and the lost session
    may hold the lock until it expires.
    """
    ttl_ns = min(SESSION_TTLS_S) * (1 - CLOCK_DRIFT_MAX) * 1e9
    for call in calls:
        if call.f != "acquire":
            continue
        attempt = replace(call, type="info", result=None, returned_at=None, error=None)
        if call.is_http:
            # A client that was killed during the call has not recorded whether it retried.
            if call.ended_at is None or (call.is_retried and call.ended_at - call.called_at > ttl_ns):
                yield attempt
        elif (call.value or call.client.endswith(":dask")) and call.session_before not in (
            call.session,
            None,
        ):
            yield replace(attempt, session=call.session_before)


def _check_file(key: str, calls: Sequence[Call]) -> Iterable[Problem]:
    released = {call.value for call in calls if call.f == "release" and call.type == "ok"}
    written: dict[int, Call] = {}
    for call in calls:
        if call.f != "write_file":
            continue
        if call.is_refused and call.value in released:
            yield Problem(
                what="one holder",
                text=f"{key}: fencing token {call.value} was rejected while the lock was held: {call.error}",
                calls=[other for other in calls if abs(other.called_at - call.called_at) < 1e8],
            )
        if call.type == "ok":
            other = written.setdefault(call.result, call)
            if other is not call:
                yield Problem(what="one holder", text=f"{key}: {other} and {call}", calls=[other, call])


WORKLOAD: Final = Lock()
