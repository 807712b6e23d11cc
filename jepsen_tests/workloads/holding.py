"""Shared operations and checks for workloads whose clients hold locks or leases.

The checks rely on these facts about sessions:
  1. If an acquire or release succeeds, its session was alive at some point after the invocation. The state
     machine rejects both for ended sessions.
  2. A grant is held until its holder requests the release or its session ends.
  3. A client that is told that it lost a grant considers the session ended, and never uses it again.

A wait that times out cannot be judged on a shared lock; see `ready.py`.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from jepsen_tests.clients.worker import Outcome, Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Finding, Problem, run_check
from raftcoord.protocol.errors import OutcomeUnknown
from simulator.checks.mutual_exclusion import Grant, check_holds
from simulator.records import Record

WAIT_S: Final = 2.0
_NOT_HELD: Final = ("NotHolder", "NotAcquired")
_LOST: Final = "LockLost"
LOST_WITHIN_NS: Final = 500_000_000  # a call that just started may still complete in a lost session
HOLD_S: Final = (0.0, 0.0, 0.002, 0.01, 0.05)


async def acquire(
    worker: Worker,
    handle: Any,
    f: str,
    key: str,
    method: Callable[..., Any],
    *,
    extra_attribute: str = "",
    waits: bool | None = None,
) -> Outcome:
    """Call the acquire `method`. The result is the fencing token, or [token, value of `extra_attribute`].

    Args:
        waits: whether the call blocks. By default, four in five calls do.
    """
    if waits is None:
        waits = worker.rng.random() < 0.8

    async def work() -> Any:
        if not await worker.objects.invoke(method, timeout=worker.timeout_s(WAIT_S) if waits else 0):
            raise Refused("the wait timed out" if waits else "it is held")
        fence = await worker.objects.get_attribute(handle, "fence")
        return (
            [fence, list(await worker.objects.get_attribute(handle, extra_attribute))]
            if extra_attribute
            else fence
        )

    return await worker.call(f, key, waits, work())


async def hold(worker: Worker) -> None:
    """Sleep briefly, as the critical section."""
    await asyncio.sleep(worker.rng.choice(HOLD_S))


async def release(worker: Worker, handle: Any, f: str, key: str, granted: Outcome) -> Outcome:
    """Release the grant that `granted` describes."""

    async def work() -> Any:
        if await worker.objects.invoke(handle.release) is False:
            raise OutcomeUnknown("the release got no response in time")
        return granted.result

    return await worker.call(f, key, granted.result, work())


def records_of(calls: Iterable[Call]) -> list[Record]:
    """Convert calls to records for the `raftcoord.testing` checkers."""
    return [call.to_record(_as_tuples(call.value), _as_tuples(call.result)) for call in calls]


def check_shares(calls: Sequence[Call], grants: Mapping[str, Grant]) -> Iterable[Finding]:
    """Check mutual exclusion, and that fencing tokens increase.

    Args:
        calls: all calls of the run, which also show when each session was alive.
        grants: describes each function that acquires something.
    """
    return run_check(calls, check_holds, _holds(calls, grants), grants)


def _holds(calls: Sequence[Call], grants: Mapping[str, Grant]) -> list[Record]:
    """Return records for `check_holds`, which only considers grants that were released successfully.

    Any other grant was held for as long as its session was certainly alive, so it gets a synthetic release at
    the end of that period.
    """
    key_calls = [call for call in calls if call.f in {*grants, *(grant.release for grant in grants.values())}]
    records = records_of(key_calls)
    releases = _releases(key_calls)
    alive = _alive_until(calls)
    for call, record in zip(key_calls, [*records], strict=True):
        if call.f not in grants or call.type != "ok" or not _is_in_one_session(call):
            continue
        end = alive.get((call.client, call.session), 0)
        release = releases.get((call.key, str(call.result)))
        if release is not None:
            end = 0 if release.type == "ok" else min(end, release.called_at)
        if call.returned_at is not None and end > call.returned_at:
            kind, at = grants[call.f].release, end / 1e9
            ended = replace(record, kind=kind, argument=record.result, result=None, call_at=at, return_at=at)
            records.append(ended)
    return records


def check_releases(calls: Sequence[Call]) -> Iterable[Problem]:
    """Yield a problem if a release denies a real grant, or reports a lost session that is used again."""
    alive = _alive_until(calls)
    grants = {(call.key, str(call.result)): call for call in calls if call.f.startswith("acquire")}
    for call in calls:
        if not call.f.startswith("release") or call.error is None:
            continue
        if call.type == "fail" and call.error.startswith(_NOT_HELD):
            yield Problem(
                what="locks", text=f"the release of a granted lock was rejected: {call}", calls=[call]
            )
        grant = grants.get((call.key, str(call.value)))
        if grant is None or call.ended_at is None or not call.error.startswith(_LOST):
            continue
        last = alive.get((grant.client, grant.session), 0)
        if _is_in_one_session(grant) and last > call.ended_at + LOST_WITHIN_NS:
            text = (
                f"session {grant.session} was used at {last / 1e9:.3f} s, after it was reported lost: {call}"
            )
            yield Problem(what="lost sessions", text=text, calls=[grant, call])


def _releases(calls: Iterable[Call]) -> dict[tuple[str, str], Call]:
    """Return the release call of each grant, keyed by object name and grant."""
    return {(call.key, str(call.value)): call for call in calls if call.f.startswith("release")}


def _alive_until(calls: Iterable[Call]) -> dict[tuple[str, int | None], int]:
    """Return the last time each session was certainly alive, keyed by client and session id."""
    alive: dict[tuple[str, int | None], int] = {}
    for call in calls:
        if call.type == "ok" and call.session is not None and call.f.startswith(("acquire", "release")):
            session = call.client, call.session
            alive[session] = max(alive.get(session, 0), call.called_at)
    return alive


def _is_in_one_session(call: Call) -> bool:
    """Whether the call certainly ran in `call.session`, because the client did not switch sessions."""
    return call.session is not None and call.session_before in (call.session, None)


def _as_tuples(value: Any) -> Any:
    """Convert lists back to the tuples that they were before JSON encoding."""
    return tuple(map(_as_tuples, value)) if isinstance(value, list) else value
