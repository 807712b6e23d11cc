"""What workloads have in common whose clients hold something: locks and leases.

What is certain of a session:
  1. A session in which something is acquired or released is alive after that call has begun: the log refuses
     both to others.
  2. What was granted in a session is held until its holder asks to release it, or the session ends.
  3. If a client is told that a grant is lost, its session has ended for it. It never uses that one again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from jepsen_tests.clients.worker import Outcome, Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Finding, Problem, run_check
from raftcoord.protocol.errors import OutcomeUnknown
from raftcoord.testing.simulation.checks.mutual_exclusion import Grant, check_holds
from raftcoord.testing.simulation.records import Record

WAIT_S: Final = 2.0
_NOT_HELD: Final = ("NotHolder", "NotAcquired")
_LOST: Final = "LockLost"
LOST_WITHIN_NS: Final = (
    500_000_000  # a call that has just begun may still be answered in a session that is lost
)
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
    """Acquire something; the answer is its fence, or [fence, `told`] if that names an attribute.

    Args:
        waits: whether the call may wait; if not given, one in five may not.
    """
    if waits is None:
        waits = worker.rng.random() < 0.8

    async def work() -> Any:
        if not await worker.objects.invoke(method, timeout=WAIT_S if waits else 0):
            raise Refused("not to be had in time" if waits else "it is held")
        fence = await worker.objects.get_attribute(handle, "fence")
        return (
            [fence, list(await worker.objects.get_attribute(handle, extra_attribute))]
            if extra_attribute
            else fence
        )

    return await worker.call(f, key, waits, work())


async def hold(worker: Worker) -> None:
    """Hold what was acquired for a moment."""
    await asyncio.sleep(worker.rng.choice(HOLD_S))


async def release(worker: Worker, handle: Any, f: str, key: str, granted: Outcome) -> None:
    """Give back what was acquired."""

    async def work() -> Any:
        if await worker.objects.invoke(handle.release) is False:
            raise OutcomeUnknown("the release was not answered in time")
        return granted.result

    await worker.call(f, key, granted.result, work())


def records_of(calls: Iterable[Call]) -> list[Record]:
    """Return calls as the checks of `raftcoord.testing` take them."""
    return [call.to_record(_as_tuples(call.value), _as_tuples(call.result)) for call in calls]


def check_shares(calls: Sequence[Call], grants: Mapping[str, Grant]) -> Iterable[Finding]:
    """Check that nobody held what others had at that time, and that fences grow.

    Args:
        calls: all of them. They tell which sessions were alive.
        grants: the functions that take something.
    """
    return run_check(calls, check_holds, _holds(calls, grants), grants)


def _holds(calls: Sequence[Call], grants: Mapping[str, Grant]) -> list[Record]:
    """Return records for `check_holds`, which judges only what was released successfully.

    Other grants were held as well, as long as their session was certainly alive. They get a release at the
    end of that time.
    """
    key_calls = [call for call in calls if call.f in {*grants, *(grant.release for grant in grants.values())}]
    records, releases, alive = records_of(key_calls), _releases(key_calls), _alive_until(calls)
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
    """Judge what holders are told at a release: not that they had nothing, and not of a loss that is none."""
    alive = _alive_until(calls)
    grants = {(call.key, str(call.result)): call for call in calls if call.f.startswith("acquire")}
    for call in calls:
        if not call.f.startswith("release") or call.error is None:
            continue
        if call.type == "fail" and call.error.startswith(_NOT_HELD):
            yield Problem(what="locks", text=f"a release of what was granted: {call}", calls=[call])
        grant = grants.get((call.key, str(call.value)))
        if grant is None or call.ended_at is None or not call.error.startswith(_LOST):
            continue
        last = alive.get((grant.client, grant.session), 0)
        if _is_in_one_session(grant) and last > call.ended_at + LOST_WITHIN_NS:
            text = (
                f"session {grant.session} was used at {last / 1e9:.3f} s, after its holder was told: {call}"
            )
            yield Problem(what="lost sessions", text=text, calls=[grant, call])


def _releases(calls: Iterable[Call]) -> dict[tuple[str, str], Call]:
    """Return the release of each grant, by the object and what was granted."""
    return {(call.key, str(call.value)): call for call in calls if call.f.startswith("release")}


def _alive_until(calls: Iterable[Call]) -> dict[tuple[str, int | None], int]:
    """Return when each session was certainly alive for the last time, by its client and its number."""
    alive: dict[tuple[str, int | None], int] = {}
    for call in calls:
        if call.type == "ok" and call.session is not None and call.f.startswith(("acquire", "release")):
            session = call.client, call.session
            alive[session] = max(alive.get(session, 0), call.called_at)
    return alive


def _is_in_one_session(call: Call) -> bool:
    """Whether a call was made in the session that is noted: its client had the same one all the time."""
    return call.session is not None and call.session_before in (call.session, None)


def _as_tuples(value: Any) -> Any:
    """Return lists as tuples, as which they were given to the history."""
    return tuple(map(_as_tuples, value)) if isinstance(value, list) else value
