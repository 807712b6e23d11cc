"""Groups workload: at most `group_limit` items of a group are in progress, and none overtakes past the limit.

An item is *ahead* of a delivery of its group if it was put before the delivered item, or was itself delivered
earlier. It then holds one of the group's slots until it has finished, also while it snoozes or waits for a
retry. So a delivery must have fewer than `group_limit` unfinished items ahead, which with a limit of 1 is
FIFO order.

An item is certainly unfinished until a call is invoked that may have finished it: an ack of its last
delivery; for a dead letter, a reject or a skip; for an item that has vanished, a clear. Fencing tokens order
deliveries. Skips and clears do not say which items they hit, so they are confined to one group each.

Each job also writes to the store, fenced by its claim: see `fenced_writes.py`.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice, product
from typing import Any, Final, NamedTuple

from jepsen_tests.clients.worker import Outcome, Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.fenced_writes import WRITE, check_writes, first_sessions, writer
from jepsen_tests.workloads.job_ids import Sighting, check_job_ids, job_id_of
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key
from raftcoord import CallTimeout, NotConnected, UnsupportedVersion

PUT: Final = "put_grouped"  # the value is [group, items]
PUT_UNGROUPED: Final = "put_ungrouped"  # the same, with the group None
CLAIM: Final = "claim_grouped"  # the result is [item, fencing token, group, job id]
ACK: Final = "ack_grouped"  # the value is the result of the claim
NACK: Final = "nack_grouped"
SNOOZE: Final = "snooze_grouped"
REJECT: Final = "reject_grouped"
SKIP: Final = "skip_group"  # the value is the group; the result says whether an item was skipped
CLEAR: Final = "clear_group"  # the value is the group; the result is the number of dropped items
FINAL_DRAIN: Final = "drain_grouped_finally"  # the result has a list of claims for each batch
FINAL_DEAD_LETTERS: Final = "list_dead_letters_finally"
LIMITS: Final = {"ordered": 1, "limited": 2}  # by the queue's name prefix
UNGROUPED: Final = "ungrouped"  # the name prefix of the queues that stand in before cluster version 9
GROUPS: Final = ("a", "a", "a", "b", "b", "c")  # uneven, so that one group has a backlog
SKIPPED_GROUP: Final = "b"
CLEARED_GROUP: Final = "c"
WAIT_S: Final = 0.1
WORK_S: Final = (0.0, 0.0, 0.02, 0.1)
RETRY_DELAYS_S: Final = (0.0, 0.02, 0.1)
_FUNCTIONS: Final = frozenset(
    {PUT, PUT_UNGROUPED, CLAIM, ACK, NACK, SNOOZE, REJECT, SKIP, CLEAR, FINAL_DRAIN, FINAL_DEAD_LETTERS}
)
_ENDINGS: Final = {ACK: 65, NACK: 15, SNOOZE: 13, REJECT: 7}  # how a claim ends, in percent
_DELIVERIES_MAX: Final = 1_000_000  # never reached; before version 10, a dead-letter queue needs a limit
_DRAIN_WAIT_S: Final = 5.0  # far beyond any retry delay
_DRAINED_AT: Final = 2**62  # after every call; the history of a restored cluster has a clock of its own


class Groups:
    """Puts, retries, snoozes, rejects, skips and clears grouped items, with group limits of 1 and 2."""

    description = "grouped items, delivered in order and within their limit"

    async def step(self, worker: Worker) -> None:
        (act,) = worker.rng.choices((_put, _claim, _intervene), (42, 52, 6))
        prefix = worker.rng.choice(sorted(LIMITS))
        key = worker.key(prefix)  # a step makes up to two calls, on one of two queues
        if not worker.take_call_budget(key):
            return
        options: dict[str, Any] = {"group_limit": LIMITS[prefix], "retry_delay": 0}
        options |= {"deliveries_max": _DELIVERIES_MAX, "dead_letter": _dead_letters_of(key)}
        outcome = await act(worker, await worker.objects.make_handle("Queue", key, **options), key)
        # Keep up the load until the cluster is upgraded.
        if isinstance(outcome.result, UnsupportedVersion) and act is not _intervene:
            key = worker.key(UNGROUPED)
            await act(worker, await worker.objects.make_handle("Queue", key, retry_delay=0), key)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Drain every queue, and list its dead letters."""
        for key in sorted(set().union(*(keys.get(f, set()) for f in _FUNCTIONS))):
            await worker.call(FINAL_DRAIN, key, None, _drain(await worker.objects.make_handle("Queue", key)))
            dead_letters = await worker.objects.make_handle("Queue", _dead_letters_of(key))
            await worker.call(FINAL_DEAD_LETTERS, key, None, _values_in(dead_letters))

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        yield from check_job_ids(_sightings(calls))
        sessions = first_sessions(calls)
        for key, key_calls in group_by_key(calls, {*_FUNCTIONS, WRITE}).items():
            if all(call.f == WRITE for call in key_calls):
                continue  # these writes belong to another workload
            acks = [call for call in key_calls if call.f == ACK and call.type == "ok"]
            kept = {ack.value[1] for ack in acks if ack.session == sessions.get(ack.client)}
            yield from check_writes(key_calls, kept)
            first = {call.f: call for call in reversed(key_calls) if call.type == "ok"}
            if FINAL_DRAIN in first and FINAL_DEAD_LETTERS in first:
                yield from _Checker(key_calls, first[FINAL_DRAIN], first[FINAL_DEAD_LETTERS]).problems()
            else:
                yield Problem(what=key, text="the final drain failed", is_proven=False)


def _sightings(calls: Iterable[Call]) -> Iterator[Sighting]:
    for call in calls:
        if call.type == "ok" and call.f in (CLAIM, FINAL_DRAIN):
            for claim in [call.result] if call.f == CLAIM else chain(*call.result):
                yield Sighting(call, claim[0], *claim[3:])


def _dead_letters_of(key: str) -> str:
    return f"{key}.dead"


async def _put(worker: Worker, queue: Any, key: str) -> Outcome:
    group = None if key.startswith(UNGROUPED) else worker.rng.choice(GROUPS)
    items = [worker.new_value()]
    if worker.rng.random() < 0.2 and hasattr(queue, "put_many"):  # the HTTP API has no `put_many`
        items.append(worker.new_value())
        work = worker.objects.invoke(queue.put_many, items, group=group)
    else:
        work = worker.objects.invoke(queue.put, items[0], group=group)
    return await worker.call(PUT if group else PUT_UNGROUPED, key, [group, items], work)


async def _claim(worker: Worker, queue: Any, key: str) -> Outcome:
    """Claim an item, write under the claim, and then end it."""
    objects, rng = worker.objects, worker.rng
    claim: Any = None

    async def take() -> list[Any]:
        nonlocal claim
        claim = await objects.invoke(queue.claim, timeout=worker.timeout_s(WAIT_S))
        fields = [await objects.get_attribute(claim, name) for name in ("value", "fence", "group")]
        return [*fields, job_id_of(claim)]

    claimed = await worker.call(CLAIM, key, None, take())
    if not claimed.is_ok:
        return claimed
    item, fence, group, _ = claimed.result
    # With a higher limit than 1, only the deliveries of one item exclude each other.
    scope = group and (group if key.startswith("ordered") else str(item))
    async with writer(worker, key, fence, scope) as writes:
        if rng.random() < 0.3:  # a pool's thread must not keep this fence for its later jobs
            await writes.read(claim)
        await writes.write_around(rng.choice(WORK_S))
        delay_s = rng.choice(RETRY_DELAYS_S)
        methods = {
            ACK: (claim.ack,),
            NACK: (claim.nack, delay_s),
            SNOOZE: (claim.snooze, delay_s),
            REJECT: (claim.reject, "never"),
        }
        (f,) = rng.choices(list(_ENDINGS), list(_ENDINGS.values()))
        ending = await worker.call(f, key, claimed.result, objects.invoke(*methods[f]))
        if f in (SNOOZE, REJECT) and ending.type == "fail":  # a refusal leaves the claim held
            ending = await worker.call(NACK, key, claimed.result, objects.invoke(*methods[NACK]))
        if f != ACK and ending.is_ok:
            await writes.write_as_leftover()
    return claimed


async def _intervene(worker: Worker, queue: Any, key: str) -> Outcome:
    if worker.rng.random() < 0.7:
        return await worker.call(SKIP, key, SKIPPED_GROUP, worker.objects.invoke(queue.skip, SKIPPED_GROUP))
    return await worker.call(
        CLEAR, key, CLEARED_GROUP, worker.objects.invoke(queue.clear_group, CLEARED_GROUP)
    )


async def _values_in(queue: Any) -> list[int]:
    return [item.value async for item in queue.items()]


async def _drain(queue: Any) -> list[list[Any]]:
    """Claim whatever is ready and acknowledge it, until nothing is left or the rest is stuck.

    `get` refuses grouped items, and old cluster versions lack `claim_many`. The final client uses asyncio.
    """
    batches = []
    while await queue.qsize():
        claims: list[Any] = []
        try:
            while True:
                claims.append(await queue.claim(timeout=0 if claims else _DRAIN_WAIT_S))
        except CallTimeout as error:
            if isinstance(error, NotConnected):  # it says nothing about the queue
                raise
        if not claims:
            break
        batches.append([[claim.value, claim.fence, claim.group, job_id_of(claim)] for claim in claims])
        await asyncio.gather(*(claim.ack() for claim in claims))
    return batches


class _Delivery(NamedTuple):
    """One claim of an item. `granted_by` is a time by which the claim had been granted."""

    item: int
    fence: int
    group: str | None
    granted_by: int
    call: Call


def _delivery_of(claim: Call) -> _Delivery:
    item, fence, group, *_ = claim.result
    return _Delivery(item, fence, group, claim.returned_at or 0, claim)


@dataclass(slots=True)
class _Item:
    """What the history says about one item.

    Attributes:
        position: its index in its put.
        fences: the fencing tokens of its known deliveries.
        queued_at: when the last call was invoked that shows the item unfinished: its put, or a claim.
        unfinished_until: when the first call that may have finished it was invoked.
    """

    put: Call
    position: int
    queued_at: int
    fences: set[int] = field(default_factory=set)
    unfinished_until: float = math.inf

    @property
    def group(self) -> str | None:
        group: str | None = self.put.value[0]
        return group

    def was_put_before(self, other: _Item) -> bool:
        if self.put is other.put:
            return self.position < other.position
        return self.put.returned_at is not None and self.put.returned_at < other.put.called_at


class _Checker:
    """The checker for all calls on one queue."""

    def __init__(self, calls: Sequence[Call], final: Call, dead_letters: Call) -> None:
        self._final, self._dead_letters = final, dead_letters
        self._dead = Counter[int](dead_letters.result)
        self._limit = next((LIMITS[one] for one in LIMITS if final.key.startswith(one)), math.inf)
        self._items = {
            item: _Item(call, position, call.called_at)
            for call in calls
            if call.f in (PUT, PUT_UNGROUPED) and call.type != "fail"
            for position, item in enumerate(call.value[1])
        }
        self._acks, self._rejects, self._skips, self._clears = (
            [call for call in calls if call.f == f and call.type != "fail"]
            for f in (ACK, REJECT, SKIP, CLEAR)
        )
        claims = [call for call in calls if call.f == CLAIM and call.type == "ok"]
        drained = [
            _Delivery(item, fence, group, _DRAINED_AT + 2 * number, final)
            for number, batch in enumerate(final.result)
            for item, fence, group, *_ in batch
        ]
        self._deliveries = [*map(_delivery_of, claims), *drained]
        for delivery in self._deliveries:
            if item := self._items.get(delivery.item):
                item.fences.add(delivery.fence)
                item.queued_at = max(item.queued_at, delivery.call.called_at)
        self._note_endings(drained)

    def _note_endings(self, drained: Sequence[_Delivery]) -> None:
        """Set each item's `unfinished_until`."""
        # An ack proves no delivery: in a history that ends at a backup, the backup may lack its claim.
        rejects = [reject for reject in self._rejects if reject.value[0] in self._dead]
        endings = [(call.value[0], call.value[1], call.called_at) for call in (*self._acks, *rejects)]
        endings += [(one.item, one.fence, one.granted_by + 1) for one in drained]  # after the whole batch
        for number, fence, invoked_at in endings:
            if (item := self._items.get(number)) and fence >= max(item.fences, default=0):
                item.unfinished_until = min(item.unfinished_until, invoked_at)
        skips = [skip for skip in self._skips if skip.type != "ok" or skip.result]
        finished = {call.value[0] for call in (*self._acks, *rejects) if call.type == "ok"}
        for number in self._items.keys() - finished - {one.item for one in drained}:
            item = self._items[number]
            for call in skips if number in self._dead else self._clears:
                if call.value == item.group and (call.returned_at or math.inf) > item.queued_at:
                    item.unfinished_until = min(item.unfinished_until, call.called_at)

    def problems(self) -> Iterator[Problem]:
        """Yield the first problem, if any. The later checks rely on `_strays`."""
        checks = self._strays, self._redeliveries, self._wrong_dead_letters, self._survivors
        yield from islice(chain(*(check() for check in (*checks, self._overruns, self._losses))), 1)

    def _strays(self) -> Iterator[Problem]:
        for one in self._deliveries:
            if one.item not in self._items or self._items[one.item].group != one.group:
                yield self._problem(
                    f"{one.item} came from group {one.group}, but was never put there", one.call
                )

    def _redeliveries(self) -> Iterator[Problem]:
        for call in (*self._acks, *self._rejects):
            item, fence, *_ = call.value
            if call.type == "ok" and fence < max(self._items[item].fences):
                ending = "acknowledged" if call.f == ACK else "rejected"
                yield self._problem(f"{item} was delivered again although it was {ending}", call)

    def _wrong_dead_letters(self) -> Iterator[Problem]:
        """Each dead letter has its own reject or skip, and each successful skip has its own dead letter."""
        acked = {ack.value[0] for ack in self._acks if ack.type == "ok"}
        acked |= {one.item for one in self._deliveries if one.call is self._final}
        for number, count in self._dead.items():
            item = self._items.get(number)
            if item is None or count > 1 or number in acked:
                text = f"the dead letter {number} is a duplicate, or was never put"
                yield self._problem(text, self._dead_letters)
            elif item.unfinished_until == math.inf:
                text = f"{number} is a dead letter, but was neither rejected nor skipped"
                yield self._problem(text, item.put, self._dead_letters)
        for group in {skip.value for skip in self._skips}:
            dead = {number for number in self._dead if self._items[number].group == group}
            fewest = len(dead - {reject.value[0] for reject in self._rejects})
            most = len(dead - {reject.value[0] for reject in self._rejects if reject.type == "ok"})
            skips = [skip for skip in self._skips if skip.value == group]
            certain = sum(skip.result for skip in skips if skip.type == "ok")
            if certain > most or certain + sum(skip.type != "ok" for skip in skips) < fewest:
                text = (
                    f"{certain} skips of group {group} succeeded, but {fewest} to {most} items were skipped"
                )
                yield self._problem(text, *skips, self._dead_letters)

    def _survivors(self) -> Iterator[Problem]:
        """No item that was in a group before its clear is delivered afterwards, even as a retry."""
        for clear, one in product(self._clears, self._deliveries):
            put = self._items[one.item].put
            if clear.type == put.type == "ok" and clear.value == one.group:
                is_later = one.call is self._final or one.call.called_at > (clear.returned_at or math.inf)
                if is_later and (put.returned_at or math.inf) < clear.called_at:
                    text = f"{one.item} was delivered although group {one.group} was cleared"
                    yield self._problem(text, put, clear, one.call)

    def _overruns(self) -> Iterator[Problem]:
        for one in sorted(self._deliveries, key=lambda one: one.fence):
            delivered = self._items[one.item]
            ahead = {
                number: item
                for number, item in self._items.items()
                if item is not delivered
                and item.group == one.group
                and (item.was_put_before(delivered) or min(item.fences, default=math.inf) < one.fence)
                and (item.unfinished_until > one.granted_by or max(item.fences, default=0) > one.fence)
            }
            if len(ahead) >= self._limit:
                text = (
                    f"{one.item} of group {one.group} was delivered while {sorted(ahead)} ahead of it "
                    f"had not finished; the limit is {self._limit}"
                )
                yield self._problem(text, *(item.put for item in ahead.values()), delivered.put, one.call)

    def _losses(self) -> Iterator[Problem]:
        """A leaked slot shows here too, because the final client cannot claim the group's items."""
        for number, item in self._items.items():
            # A put is atomic, so one item proves that a put with an unknown outcome took effect.
            has_effect = item.put.type == "ok" or any(self._items[one].fences for one in item.put.value[1])
            if has_effect and item.unfinished_until == math.inf:
                text = f"{number} is lost, or its group is stuck: nothing finished it, and it was not drained"
                yield Problem(what=item.put.key, text=text, calls=[item.put, self._final], lost=item.put)

    def _problem(self, text: str, *calls: Call) -> Problem:
        return Problem(what=self._final.key, text=text, calls=[*calls])


WORKLOAD: Final = Groups()
