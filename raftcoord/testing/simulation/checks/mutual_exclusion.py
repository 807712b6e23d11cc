"""What is held: locks of all sorts, leases of semaphores, claims.

Here is how a call takes something and gives it back, and what must hold of it: by the log, in the belief of
the clients, and by what callers saw. A grant is recorded as a call whose result is its fence, alone or as the
first of several values. The call that gives it back has that result as its argument.

If a caller gave something back, and was told that this worked, it had that thing from when the grant was told
until the release was called. That needs no clock but the world's, and no look inside.

Invariants of what is checked:
  1. A client that takes itself for a holder is one by the log.
  2. What callers held at a time is never more than there is: see `Share`.
  3. A grant that was asked for after another one was told has a larger fence, whatever the two are about.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from raftcoord.protocol.errors import NotHolder, OutcomeUnknown, RaftcoordError
from raftcoord.testing.simulation.caller import Caller
from raftcoord.testing.simulation.client_objects import BelievedGrant
from raftcoord.testing.simulation.records import Outcome, Record, succeeded
from raftcoord.testing.simulation.scenarios.scenario import Step
from raftcoord.testing.world.violation import Violation

# Calls.


async def hold_and_release(
    caller: Caller,
    step: Step,
    granted: Record,
    handle: Any,
    release: str,
    grant_of: Callable[[Any], Any] = attrgetter("fence"),
) -> None:
    """Hold for a while what a call was granted, if it was, and give it back.

    Args:
        release: the call that gives it back.
        told: returns what belongs to the grant, its fence first.
    """
    if succeeded(granted) and granted.result:
        record_grant(granted, handle, grant_of)
        await asyncio.sleep(step.hold_ms / 1000)
        release_record = await caller.call(step, release, granted.result, release_grant(caller, handle))
        check_release(caller, release_record, handle)
    caller.objects.return_handle(handle)


def record_grant(granted: Record, handle: Any, grant_of: Callable[[Any], Any] = attrgetter("fence")) -> None:
    """Make what belongs to a grant the result of its call."""
    try:
        granted.result = grant_of(handle)
    except RaftcoordError:  # lost before it could be looked at
        granted.outcome, granted.return_at = Outcome.UNKNOWN, float("inf")


async def release_grant(caller: Caller, handle: Any) -> None:
    """Release what a handle holds, which must work; if it was lost, the handle must have said so."""
    is_lost = any(held.session.lost for held in handle._holdings)
    if is_lost and not caller.objects.was_notified_of_loss(handle):
        caller.fail("told in time", f"{handle!r} was lost, and its holder was not told")
    try:
        released = await handle.release()
    except NotHolder as error:
        caller.fail("locks", f"a release of what is held: {error}")
        return
    if released is False:
        raise OutcomeUnknown("a release was not answered in time")


def check_release(caller: Caller, release_record: Record, handle: Any) -> None:
    """What was given back had not been lost, as far as its holder was told."""
    if succeeded(release_record) and caller.objects.was_notified_of_loss(handle):
        caller.fail("one holder", f"{release_record} worked although the loss was told")


async def query_handle(caller: Caller, step: Step, kind: str, handle: Any, work: Awaitable[Any]) -> None:
    """Make a call on a handle that holds nothing."""
    await caller.call(step, kind, None, work)
    caller.objects.return_handle(handle)


# By the log, and in the belief of the clients.


class GrantHolder(Protocol):
    """A client, as far as this file knows it."""

    name: str

    def believed_grants(self) -> Iterable[BelievedGrant]: ...


def check_believed_grants(clients: Iterable[GrantHolder], held: set[int], reason: str) -> None:
    """Check that each client that takes itself for a holder is one by the log.

    As the log never has two holders of what only one may hold, no two clients believe it at a time then.

    Args:
        held: the fences that are held by the log, or are void without their holder having been told.
        why: what has just happened.

    Raises:
        Violation: a client takes for its own what it has lost.
    """
    for client in clients:
        for description, fence in client.believed_grants():
            if fence not in held:
                raise Violation(
                    "one holder",
                    f"{reason}, and {client.name} takes itself for a holder of {description} with {fence=}",
                )


# By what callers saw.


class Share(NamedTuple):
    """A part of something: so many of all that there are."""

    resource: str
    parts: int = 1
    all_parts: int = 1


class Grant(NamedTuple):
    """What a call takes, given its record, and the call that gives it back."""

    release: str
    shares: Callable[[Record], Iterable[Share]]


class Holding(NamedTuple):
    """A share that a caller had for a while."""

    share: Share
    start: float
    end: float
    fence: int
    client: str


def check_holds(records: list[Record], grants: Mapping[str, Grant]) -> None:
    """Judge all that was held.

    Args:
        grants: the calls that take something.

    Raises:
        Violation: it cannot have been so.
    """
    granted = [r for r in records if r.kind in grants and succeeded(r) and r.result and r.result is not True]
    _check_fences(granted)
    releases = {grant.release for grant in grants.values()}
    ends = {(r.kind, r.name, r.argument): r for r in records if r.kind in releases and succeeded(r)}
    by_object: dict[str, list[Holding]] = {}
    for record in granted:
        grant = grants[record.kind]
        end = ends.get((grant.release, record.name, record.result))
        if end is None:
            continue
        for share in grant.shares(record):
            holding = Holding(share, record.return_at, end.call_at, fence_of(record.result), record.client)
            by_object.setdefault(share.resource, []).append(holding)
    for holdings in by_object.values():
        _check_shares(holdings)


def fence_of(result: Any) -> Any:
    """Return the fence of a grant: the result of its call, or the first part of that."""
    return result[0] if isinstance(result, tuple) else result


def _check_fences(grants: list[Record]) -> None:
    events: list[tuple[float, int, Record]] = []
    for grant in grants:
        events += [(grant.call_at, 0, grant), (grant.return_at, 1, grant)]
    highest_fence = 0
    highest_fence_at_call: dict[Record, int] = {}
    for _, is_return, grant in sorted(events, key=lambda event: event[:2]):
        if not is_return:
            highest_fence_at_call[grant] = highest_fence
            continue
        if fence_of(grant.result) <= highest_fence_at_call[grant]:
            raise Violation("fences grow", f"{grant} came after fence {highest_fence_at_call[grant]}")
        highest_fence = max(highest_fence, fence_of(grant.result))


def _check_shares(holdings: list[Holding]) -> None:
    held: list[Holding] = []
    for holding in sorted(holdings, key=lambda one: one.start):
        held = [other for other in held if other.end > holding.start]
        held.append(holding)
        if sum(one.share.parts for one in held) > holding.share.all_parts:
            raise Violation("one holder", f"{holding.share.resource} was held by these at a time: {held}")
