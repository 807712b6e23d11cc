"""History check for the queue workload in `kinds/queue.py`.

Checked invariants:
  1. Items are conserved: an item whose put was acknowledged was taken by one caller, is still in its queue,
     or was dropped. A second caller may receive it only if the first caller's session ended in between.
  2. A claimed item is never seen again once it is acknowledged, and remains otherwise. Dead letters count as
     part of their queue.
  3. An item's delivery count increases with each claim that it did not snooze, and never exceeds the queue's
     limit. An unprocessed item of a batch is requeued when the batch's block ends, and its delivery does not
     count.
  4. A queue's history is linearizable if no client crashed, gave up, claimed, delayed or used keys.
  5. Groups keep their limit and their order: see `checks/groups.py`.
  6. Every claim and listing of an item shows the same job id, which no other item has.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field
from typing import Any, Final

from raftcoord.protocol.errors import Rejected
from raftcoord.testing import linearizability as search
from raftcoord.testing.world.violation import Violation
from simulator.checks.queue_model import Drain, Put, PutMany, QueueModel, Size, Take, TakeBatch
from simulator.client_objects import numeric_suffix
from simulator.model import limits
from simulator.records import History, Outcome, Record, operation_of, succeeded

DEAD_LETTERS: Final = "dead"
CLAIMED_TOGETHER: Final = ("ranked", "work3")  # the queues of `claim_many`

_SPECIAL_PUTS: Final = frozenset(
    {"put_later", "put_once", "put_ranked", "put_for_once", "put_brief", "put_grouped"}
)
_PUTS: Final = frozenset({"put"}) | _SPECIAL_PUTS
_TAKES: Final = frozenset({"take", "take_batch", "drain"})
_CLAIMS: Final = frozenset({"claim", "claim_many", "prefetch", "job", "ack", "nack", "snooze"})
_QUEUE_KINDS: Final = frozenset({"qsize", "clear", "close_queue"}) | _PUTS | _TAKES | _CLAIMS


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownQueues:
    """Facts about the queues that the call records do not show.

    Attributes:
        left: the items that remain at the end, by queue name.
        given_back: how often each item was requeued when a session ended whose client may have received it.
        expired: the sessions that expired.
        dropped: the items that expired, were cleared, or were deleted with an unused queue.
        unrecorded: how many items killed clients may have taken without recording it, by queue name.
    """

    left: Mapping[str, Counter[Any]]
    given_back: Counter[Any]
    expired: Set[int]
    dropped: Set[Any] = frozenset()
    unrecorded: Mapping[str, int] = field(default_factory=dict)


def check_job_ids(records: list[Record]) -> None:
    """Check invariant 6."""
    by_item: dict[Any, Record] = {}
    by_id: dict[str, Record] = {}
    for record in (record for record in records if record.kind == "job_id"):
        for first in by_item.setdefault(record.argument, record), by_id.setdefault(record.result, record):
            if (first.argument, first.result) != (record.argument, record.result):
                raise Violation("job ids", f"{record} contradicts {first}")


def check_queues(records: list[Record], known: KnownQueues) -> Iterator[History]:
    """Check invariants 1 to 3, and yield the histories that qualify for the linearizability check.

    Raises:
        Violation: an item was lost, duplicated or miscounted.
    """
    lingering_waiters = _clients_that_lost_sessions(records, known.expired)
    restarts_deliveries = any(record.kind == "requeue_dead" for record in records)
    records = [record for record in records if record.kind in _QUEUE_KINDS]
    used = sorted({record.name for record in records} - {DEAD_LETTERS})
    grouped = CLAIMED_TOGETHER if any(record.kind == "claim_many" for record in records) else ()
    # These queues share one dead-letter queue, so they are checked together.
    with_dead_letters = [*(name for name in used if numeric_suffix(name, "work")), DEAD_LETTERS]
    for name in used:
        own = [record for record in records if record.name == name]
        if not restarts_deliveries:
            _check_deliveries(name, own)
        names = with_dead_letters if name in with_dead_letters else [name]
        family = [record for record in records if record.name in names]
        left = sum((known.left.get(one, Counter()) for one in names), Counter[Any]())
        is_certain = _check_items(name, family, left, known) and name not in grouped
        failed_takes = (r for r in own if r.kind in _TAKES and r.outcome is Outcome.FAILED)
        if is_certain and not any((r.client, r.incarnation) in lingering_waiters for r in failed_takes):
            operations = [operation for record in own for operation in _operations(record)]
            has_batches = any(record.kind == "take_batch" for record in own)
            yield f"queue {name}", QueueModel(operations, has_batches=has_batches), operations


def _clients_that_lost_sessions(records: list[Record], expired: Set[int]) -> set[tuple[str, int]]:
    """Return (client, incarnation) for each client whose waits may have outlived their calls.

    A lost session's waits stay in the wait queue, blocking later waiters, until the cluster expires it.
    """
    sessions: dict[tuple[str, int], set[int | None]] = {}
    for record in records:
        sessions.setdefault((record.client, record.incarnation), set()).add(record.session)
    return {who for who, own in sessions.items() if len(own - {None}) > 1 or own & expired}


def _consumed_items(record: Record) -> list[Any]:
    """Return the items that a call removed from the queue permanently."""
    if not succeeded(record):
        return []
    if record.kind == "ack":
        return [record.argument]
    if record.kind not in _TAKES:
        return []
    return [record.result] if record.kind == "take" else list(record.result)


def _check_items(name: str, records: list[Record], left: Counter[Any], known: KnownQueues) -> bool:
    """Check that items are conserved. Return whether the history qualifies for a linearizability check."""
    # A result of False means that the put was deduplicated.
    puts = [record for record in records if record.kind in _PUTS and record.result is not False]
    possible = {value for put in puts if put.outcome is not Outcome.FAILED for value in put.argument}
    taken = Counter(value for record in records for value in _consumed_items(record))
    for value in taken | left:
        count = taken[value]
        if value not in possible:
            raise Violation("items are conserved", f"queue {name}: {value!r} was taken but never put")
        if count + left[value] > 1 + known.given_back[value]:
            raise Violation("items are conserved", f"queue {name}: {value!r} was taken {count} times")
    _check_acknowledged(name, records, left)
    if any(record.kind == "close_queue" for record in records):
        return False
    maybe_consumed = {r.argument for r in records if r.kind == "ack" and r.outcome is Outcome.UNKNOWN}
    maybe_consumed |= known.dropped
    acknowledged = [value for put in puts if succeeded(put) for value in put.argument]
    lost = [value for value in acknowledged if not (taken[value] or left[value] or value in maybe_consumed)]
    if len(lost) > known.unrecorded.get(name, 0):
        raise Violation("items are conserved", f"queue {name}: {lost} were put but are lost")
    unknown_takes = any(r.kind in _TAKES and r.outcome is Outcome.UNKNOWN for r in records)
    others = any(record.kind in _SPECIAL_PUTS | _CLAIMS | {"clear"} for record in records)
    return not (unknown_takes or others or known.given_back or "bounded" in name)


def _check_acknowledged(name: str, records: list[Record], left: Counter[Any]) -> None:
    done: dict[Any, Record] = {}
    for record in records:
        if record.kind == "ack" and succeeded(record):
            if record.argument in done:
                raise Violation(
                    "items are conserved",
                    f"queue {name}: both {done[record.argument]} and {record} succeeded",
                )
            done[record.argument] = record
    for record in records:
        seen = _consumed_items(record)
        if record.kind in ("claim", "claim_many") and succeeded(record):
            seen = record.result if record.kind == "claim_many" else record.result[:1]
        for value in seen:
            if value in done and record.call_at > done[value].return_at:
                raise Violation("items are conserved", f"queue {name}: {record} came after {done[value]}")
    for value in done:
        if left[value]:
            raise Violation("items are conserved", f"queue {name}: {value!r} remains after {done[value]}")


def _check_deliveries(name: str, records: list[Record]) -> None:
    deliveries_max = numeric_suffix(name, "work")
    claims: dict[Any, list[Record]] = {}
    snoozed = {one.argument for one in records if one.kind == "snooze" and one.outcome is not Outcome.FAILED}
    for record in records:
        if record.kind == "claim" and succeeded(record):
            value, deliveries = record.result
            if 0 < deliveries_max < deliveries and not limits.may_lack_dead_letters():
                raise Violation("deliveries are counted", f"queue {name}: {record} exceeds deliveries_max")
            for other in claims.setdefault(value, []):
                before, after = sorted((other, record), key=lambda claim: claim.call_at)
                is_ordered = before.return_at < after.call_at
                is_repeated = deliveries == other.result[1] and value not in snoozed
                if is_repeated or (is_ordered and before.result[1] > after.result[1]):
                    raise Violation(
                        "deliveries are counted",
                        f"queue {name}: the delivery count did not increase from {before} to {after}",
                    )
            claims[value].append(record)


def _operations(record: Record) -> Iterator[search.Operation]:
    if record.outcome is Outcome.FAILED or isinstance(record.result, Rejected):
        return
    if record.kind == "put":
        values = tuple(record.argument)
        yield operation_of(record, Put(values[0]) if len(values) == 1 else PutMany(values), None)
    elif record.kind == "take":
        yield operation_of(record, Take(), record.result)
    elif record.kind == "take_batch":
        yield operation_of(record, TakeBatch(record.argument), tuple(record.result))
    elif record.kind == "drain":
        # A drain that reached the batch limit may have left items behind.
        is_whole = len(record.result) < limits.BATCH_ITEMS_MAX
        made = Drain() if is_whole else TakeBatch(len(record.result))
        yield operation_of(record, made, tuple(record.result))
    elif record.outcome is Outcome.OK:
        yield operation_of(record, Size(), record.result)
