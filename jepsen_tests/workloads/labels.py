"""The part of the queue workload that covers priorities, headers and deduplication windows."""

from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import Any, Final

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Problem

PUT_WITH_PRIORITY: Final = "put_ranked"  # the value is [item, priority]
PUT_DEDUPLICATED: Final = "put_for_once"  # the value is [item, deduplication key]
LABELLED: Final = frozenset({PUT_WITH_PRIORITY, PUT_DEDUPLICATED})
ONCE_FOR_S: Final = 0.5
PRIORITIES: Final = (1, 5, 9)
KEYS: Final = 3
_OF_ITEM: Final = "of"
_CLOCK_DRIFT_FACTOR: Final = 0.9  # allows for replica clocks that run faster than the history's clock
_NEVER: Final = float("inf")


async def put_labelled(worker: Worker, queue: Any, key: str) -> None:
    """Put an item with either a priority and headers, or a deduplication key and window."""
    value, ask = worker.new_value(), worker.objects.invoke
    if worker.rng.random() < 0.7:
        priority = worker.rng.choice(PRIORITIES)
        work = ask(queue.put, value, priority=priority, headers={_OF_ITEM: str(value)})
        await worker.call(PUT_WITH_PRIORITY, key, [value, priority], work)
    else:
        item_key = worker.rng.randrange(KEYS)
        work = ask(queue.put, value, key=f"once {item_key}", once_for=ONCE_FOR_S)
        await worker.call(PUT_DEDUPLICATED, key, [value, item_key], work)


def check_labels(calls: Sequence[Call]) -> Iterator[Problem]:
    """Check the calls on one queue. Until the final drain, its items are consumed only with `claim`."""
    if not any(call.f in LABELLED for call in calls):
        return
    claims = [call for call in calls if call.f == "claim"]
    yield from _check_headers(calls, claims)
    yield from _check_priorities(calls, claims)
    yield from _check_keys(calls)


def _check_headers(calls: Sequence[Call], claims: Sequence[Call]) -> Iterator[Problem]:
    ranked = {call.value[0] for call in calls if call.f == PUT_WITH_PRIORITY}
    for claim in claims:
        if claim.type == "ok":
            value, _, headers, *_ = claim.result
            expected = {_OF_ITEM: str(value)} if value in ranked else {}
            if headers != expected:
                yield Problem(what=claim.key, text=f"expected headers {expected}: {claim}", calls=[claim])


def _check_priorities(calls: Sequence[Call], claims: Sequence[Call]) -> Iterator[Problem]:
    """Check that no item is delivered while an item with a higher priority waits throughout the claim.

    An item certainly waits from its put until the claim that first delivers it, except that an abandoned
    claim may have held it in between. Each abandoned claim accounts for at most one item.
    """
    priorities = {call.value[0]: call.value[1] for call in calls if call.f == PUT_WITH_PRIORITY}
    firsts = {call.result[0]: call for call in claims if call.type == "ok" and call.result[1] == 1}
    waits = [
        (priorities[put.value[0]], put, firsts[put.value[0]])
        for put in calls
        if put.f == PUT_WITH_PRIORITY and put.type == "ok" and put.value[0] in firsts
    ]
    abandoned = [call for call in claims if call.type != "ok"]
    for claim in claims:
        if claim.type != "ok" or claim.returned_at is None:
            continue
        start = claim.called_at
        end = claim.returned_at
        rank = priorities.get(claim.result[0], 0)
        passed = [
            first
            for other, put, first in waits
            if other > rank and (put.returned_at or _NEVER) < start and end < first.called_at
        ]
        if passed and len(passed) > sum(
            call.called_at < end and start < (call.returned_at or _NEVER) for call in abandoned
        ):
            text = f"{claim} was served while items with a higher priority were waiting"
            yield Problem(what=claim.key, text=text, calls=[claim, *passed])


def _check_keys(calls: Sequence[Call]) -> Iterator[Problem]:
    """Check that a deduplication key stays reserved until its item is acknowledged, plus the window."""
    done_at: dict[int, int] = {}
    for call in calls:
        if call.f == "ack" and call.type != "fail":
            done_at[call.value] = min(call.called_at, done_at.get(call.value, call.called_at))
    puts = [
        call for call in calls if call.f == PUT_DEDUPLICATED and call.type == "ok" and call.result is True
    ]
    for one, other in combinations(puts, 2):
        if one.value[1] == other.value[1] and not (
            _may_follow(one, other, done_at) or _may_follow(other, one, done_at)
        ):
            text = f"a key was accepted twice within its deduplication window: {one} and {other}"
            yield Problem(what=one.key, text=text, calls=[one, other])


def _may_follow(first: Call, second: Call, done_at: dict[int, int]) -> bool:
    """Whether the first put's deduplication window may have closed before the second put."""
    free_at = done_at.get(first.value[0], _NEVER) + ONCE_FOR_S * _CLOCK_DRIFT_FACTOR * 1e9
    return first.called_at < (second.returned_at or _NEVER) and free_at < (second.returned_at or _NEVER)
