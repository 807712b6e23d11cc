"""Mutual exclusion checker for locks, semaphore leases and claims, and workload helpers to hold them.

Grants are checked in two ways: the clients' beliefs against the log, and the recorded history on its own. A
grant is recorded as a call whose result is its fencing token, or a tuple that starts with the token. The
matching release has that result as its argument.

If a release succeeds, the caller held the grant from the return of the acquire until the call of the release.
This needs only global simulated time, and no access to internal state.

Checked invariants:
  1. A client that believes it holds a grant does hold it according to the log.
  2. Concurrent holders never exceed a resource's capacity: see `Share`.
  3. A grant that is requested after another grant was returned has a larger fencing token, even on a
     different object.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from raftcoord.protocol.errors import NotHolder, OutcomeUnknown, RaftcoordError
from raftcoord.testing.world.violation import Violation
from simulator.caller import Caller
from simulator.client_objects import BelievedGrant
from simulator.records import Outcome, Record, succeeded
from simulator.scenarios.scenario import Step

# Workload helpers.


async def hold_and_release(
    caller: Caller,
    step: Step,
    granted: Record,
    handle: Any,
    release: str,
    grant_of: Callable[[Any], Any] = attrgetter("fence"),
) -> None:
    """If the call `granted` succeeded, hold its grant for `step.hold_ms` and release it.

    Args:
        release: the record kind of the release call.
        grant_of: returns the handle's fencing token, or a tuple that starts with the token.
    """
    if succeeded(granted) and granted.result:
        record_grant(granted, handle, grant_of)
        await asyncio.sleep(step.hold_ms / 1000)
        release_record = await caller.call(step, release, granted.result, release_grant(caller, handle))
        check_release(caller, release_record, handle)
    caller.objects.return_handle(handle)


def record_grant(granted: Record, handle: Any, grant_of: Callable[[Any], Any] = attrgetter("fence")) -> None:
    """Store the handle's grant as the result of the call that acquired it."""
    try:
        granted.result = grant_of(handle)
    except RaftcoordError:  # the grant was lost before it could be read
        granted.outcome, granted.return_at = Outcome.UNKNOWN, float("inf")


async def release_grant(caller: Caller, handle: Any) -> None:
    """Release the handle's grant. Fail the run if it is not held, or was lost without notification."""
    is_lost = any(held.session.lost for held in handle._holdings)
    if is_lost and caller.objects.is_synchronous and not caller.objects.was_notified_of_loss(handle):
        await asyncio.sleep(0.1)  # `on_lost` runs on the callback thread, which may not have had its turn
    if is_lost and not caller.objects.was_notified_of_loss(handle):
        caller.fail("timely notifications", f"{handle!r} was lost, but its holder was not notified")
    try:
        released = await handle.release()
    except NotHolder as error:
        caller.fail("locks", f"releasing a held grant failed: {error}")
        return
    if released is False:
        raise OutcomeUnknown("the release timed out")


def check_release(caller: Caller, release_record: Record, handle: Any) -> None:
    """Check that a release did not succeed after the holder was notified of a loss."""
    if succeeded(release_record) and caller.objects.was_notified_of_loss(handle):
        caller.fail("one holder", f"{release_record} succeeded after the loss was reported")


async def query_handle(caller: Caller, step: Step, kind: str, handle: Any, work: Awaitable[Any]) -> None:
    """Make a call on a handle that holds nothing, then return the handle."""
    await caller.call(step, kind, None, work)
    caller.objects.return_handle(handle)


# Client beliefs, checked against the log.


class GrantHolder(Protocol):
    """A client that can list the grants that it believes it holds."""

    name: str

    def believed_grants(self) -> Iterable[BelievedGrant]: ...


def check_believed_grants(clients: Iterable[GrantHolder], held: set[int], reason: str) -> None:
    """Check that every grant that a client believes it holds is held according to the log.

    The log never has two holders of an exclusive resource, so two clients can then never both believe that
    they hold it.

    Args:
        held: the fencing tokens that the log considers held, or that were voided without notification.
        reason: what just happened, for the violation message.

    Raises:
        Violation: a client believes that it holds a grant that it has lost.
    """
    for client in clients:
        for description, fence in client.believed_grants():
            if fence not in held:
                raise Violation(
                    "one holder",
                    f"{reason}, but {client.name} believes it holds {description} with {fence=}",
                )


# History checks.


class Share(NamedTuple):
    """A share of a resource: `parts` of a capacity of `all_parts`."""

    resource: str
    parts: int = 1
    all_parts: int = 1


class Grant(NamedTuple):
    """Describes an acquiring call: the record kind that releases it, and the shares that a record takes."""

    release: str
    shares: Callable[[Record], Iterable[Share]]


class Holding(NamedTuple):
    """An interval in which a caller definitely held a share."""

    share: Share
    start: float
    end: float
    fence: int
    client: str


def check_holds(records: list[Record], grants: Mapping[str, Grant]) -> None:
    """Check the history for mutual exclusion and increasing fencing tokens.

    Args:
        grants: the acquiring calls, by record kind.

    Raises:
        Violation: a resource was held beyond its capacity, or a fencing token did not increase.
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
    """Return the fencing token from the recorded result of a grant."""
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
            raise Violation(
                "fences grow",
                f"{grant} was requested after fencing token {highest_fence_at_call[grant]} was issued",
            )
        highest_fence = max(highest_fence, fence_of(grant.result))


def _check_shares(holdings: list[Holding]) -> None:
    held: list[Holding] = []
    for holding in sorted(holdings, key=lambda one: one.start):
        held = [other for other in held if other.end > holding.start]
        held.append(holding)
        if sum(one.share.parts for one in held) > holding.share.all_parts:
            raise Violation("one holder", f"{holding.share.resource} had too many concurrent holders: {held}")
