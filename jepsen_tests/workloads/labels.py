"""What else a program may say of the items of a queue: priorities, headers, and keys that stay taken."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import Any, Final

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Problem

PUT_WITH_PRIORITY: Final = "put_ranked"  # its value is the item and its priority
PUT_DEDUPLICATED: Final = "put_for_once"  # its value is the item and its key
LABELLED: Final = frozenset({PUT_WITH_PRIORITY, PUT_DEDUPLICATED})
ONCE_FOR_S: Final = 0.5
PRIORITIES: Final = (1, 5, 9)
KEYS: Final = 3
_OF_ITEM: Final = "of"
_CLOCK_DRIFT_FACTOR: Final = 0.9  # of replicas may be so much faster than that of the history
_NEVER: Final = float("inf")


async def put_labelled(worker: Worker, queue: Any, key: str) -> None:
    """Put an item with a priority and headers, or one whose key stays taken for a while."""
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
    """Judge the calls on one queue. Its items are only claimed, until the last client takes what is left."""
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
            value, _, headers = claim.result
            expected = {_OF_ITEM: str(value)} if value in ranked else {}
            if headers != expected:
                yield Problem(what=claim.key, text=f"the headers are not {expected}: {claim}", calls=[claim])


def _check_priorities(calls: Sequence[Call], claims: Sequence[Call]) -> Iterator[Problem]:
    """Nobody gets an item while one with a higher priority waits all the time.

    An item certainly waits from its put until the claim that delivers it for the first time. But a claim that
    was given up may have had it in between; such a claim has one item at most.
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
        start, end, rank = claim.called_at, claim.returned_at, priorities.get(claim.result[0], 0)
        passed = [
            first
            for other, put, first in waits
            if other > rank and (put.returned_at or _NEVER) < start and end < first.called_at
        ]
        if passed and len(passed) > sum(
            call.called_at < end and start < (call.returned_at or _NEVER) for call in abandoned
        ):
            text = f"{claim} was served before items with a higher priority, which waited"
            yield Problem(what=claim.key, text=text, calls=[claim, *passed])


def _check_keys(calls: Sequence[Call]) -> Iterator[Problem]:
    """A key is taken until its item is done, and for a while after that."""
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
            text = f"two items with a key within its time: {one} and {other}"
            yield Problem(what=one.key, text=text, calls=[one, other])


def _may_follow(first: Call, second: Call, done_at: dict[int, int]) -> bool:
    """Whether the key of the first item may have been free again for the second one."""
    free_at = done_at.get(first.value[0], _NEVER) + ONCE_FOR_S * _CLOCK_DRIFT_FACTOR * 1e9
    return first.called_at < (second.returned_at or _NEVER) and free_at < (second.returned_at or _NEVER)
