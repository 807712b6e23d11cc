"""Queue groups against the reference model, in batches of several commands.

The operations of `machine_actions.py` rarely build up a backlog in a group, and come one to a batch.

Invariants, checked after every batch:
  1. All results and effects match the model, and so do each queue's items, status, groups and claims.
  2. A twin that is restored from a snapshot now and then has the same results, size and next deadline.
  3. In the end, every queue can be emptied with claims, and then holds no slot.
"""

import itertools
import random
import re
import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.options import DeadKey, OptionMap
from raftcoord.objects.queue.replica import group_control
from raftcoord.objects.queue.replica.parking import ADMITTED_PER_BATCH_MAX, LEFTOVERS_PER_BATCH_MAX
from raftcoord.objects.queue.replica.summary import STALLED_MS
from raftcoord.objects.store.operations import CommitWithPartial
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.quota import QuotaState, SetFullness
from raftcoord.protocol.requests import Command, version_needed
from raftcoord.protocol.sessions import Cancel, Confirm, ExpireSessions, OpenSession, Return
from raftcoord.protocol.values import pack_name, pack_value
from raftcoord.protocol.versions import ITEM_GROUPS_SINCE, JOB_IDS_SINCE, THIS_RELEASE
from raftcoord.testing.world.violation import Violation
from simulator.checks.oracle import Oracle
from simulator.checks.probe import size_of_store
from simulator.kinds.queue import learn_item_ids
from simulator.kinds.queue_jobs import id_of
from simulator.kinds.queue_model import Queues
from simulator.model.store import matches_read
from simulator.scenarios.knobs import tuned
from tests.simulation.broken import VARIANTS
from tests.support.hypothesis_profiles import examples
from tests.support.machine_harness import by_leader, entry, restored, snapshot

pytestmark = pytest.mark.slow

JOBS, OTHER, DEAD = NAMES = [pack_name(name) for name in ("jobs", "other", "dead")]
ANY = Operation[Any]
BROKEN_GROUPS = (
    "group_slot",
    "group_retry",
    "snooze_",
    "rejected_item",
    "skip_",
    "skipped_item",
    "cleared_group",
)
REASONS = [
    *[ops.Reason(b"ValueError", b"its own fault")] * 3,
    ops.Reason(message=ops.REQUEUED),
    ops.Reason(details=b"... " + ops.WHOLE_BATCH),
    ops.Reason(b"asyncio.CancelledError"),
]


class Store:
    """A state machine, its twin and the oracle."""

    def __init__(self, version: int = THIS_RELEASE.max_version) -> None:
        self.machine, self.twin, self.oracle = Machine(KINDS), Machine(KINDS), Oracle()
        self.queues = self.oracle.model.of(Queues)
        self.now_ms = 0
        self.numbers = itertools.count(1)
        self.sequences: Counter[int] = Counter()
        self.apply(by_leader(RaiseVersion(version, THIS_RELEASE.name)))

    def apply(self, *commands: Command[Any]) -> list[tuple[int, Any]]:
        """Apply a batch, check invariants 1 and 2, and return the results."""
        batch = entry(self.now_ms, *commands)
        applied, of_twin = self.machine.apply_entry(batch), self.twin.apply_entry(batch)
        self.oracle.apply_entry(self.oracle.index + 1, batch, applied)
        assert (applied.results, applied.completed) == (of_twin.results, of_twin.completed)
        assert self.machine.store_bytes == self.twin.store_bytes
        deadline_ms = self.oracle.model.next_deadline_ms()
        assert self.machine.next_deadline_ms() == deadline_ms, f"expected the deadline {deadline_ms}"
        assert self.twin.next_deadline_ms() == deadline_ms
        learn_item_ids(self.oracle.model, self.machine)
        fences = sorted(self.oracle.model.fences())[-ops.PAGE_ITEMS_MAX :] or [0]
        for name in NAMES:
            listings = ops.ItemsExplained(name, ops.PAGE_ITEMS_MAX), ops.ListGroups(name, 3)
            for read in (
                *listings,
                *self._stamped_reads(name),
                ops.Summarize(name),
                ops.HeldClaims(name, fences),
            ):
                expected, actual = self.oracle.model.read(read), self.machine.query(read)
                assert matches_read(expected, actual), f"{read}: {actual}, not {expected}"
        return applied.results

    def _stamped_reads(self, name: bytes) -> list[ANY]:
        """Return the reads of cluster version 11, with another filter after each batch."""
        if self.machine.version < JOB_IDS_SINCE:
            return []
        filters = [ops.ItemFilter(), ops.ItemFilter(group=b"a"), ops.ItemFilter(group=b"b", counts_only=True)]
        filters += [ops.ItemFilter(job_id=job_id) for job_id, _ in self.jobs(name)[-2:]]
        only = filters[self.oracle.index % len(filters)]
        return [ops.ItemsStamped(name, ops.PAGE_ITEMS_MAX, only=only), ops.ClaimsStamped(name, 3)]

    def jobs(self, name: bytes) -> list[tuple[int, str | None]]:
        """Return the job id and the group of each claimed or waiting item whose id the model knows."""
        queue = self.queues.table.get(name)
        items = [] if queue is None else self.queues.claimed(queue) + queue.listed
        return [(id_of(item.job.stamp), item.group) for item in items if item.job and item.job.stamp]

    def restore_twin(self) -> None:
        data = snapshot(self.machine)
        assert snapshot(self.twin) == data
        assert self.machine.store_bytes == size_of_store(self.machine)
        self.twin = restored(data)

    def open(self) -> int:
        return self.apply(by_leader(OpenSession(next(self.numbers).to_bytes(16, "big"), 1000, "")))[0][1]

    def command(self, session: int, operation: ANY, *, confirms: bool = False) -> Command[Any]:
        waits = self.oracle.model.sessions[session].completed_waits
        acked = [self.sequences[session], *sorted(waits)] if confirms else 0
        self.sequences[session] += 1
        return Command(session, self.sequences[session], acked, operation)

    def send(self, session: int, *operations: ANY) -> list[tuple[int, Any]]:
        return self.apply(*(self.command(session, operation, confirms=True) for operation in operations))

    def put(self, name: bytes, group: str, count: int, options: OptionMap, **fields: Any) -> ops.PutMapped:
        values = [pack_value(next(self.numbers)) for _ in range(count)]
        return ops.PutMapped(name, values, options, headers=pack_value({ops.GROUP_HEADER: group}), **fields)

    def acks(self, session: int) -> list[ops.Ack]:
        names = {queue: name for name, queue in self.queues.table.items()}
        own = (taken for taken in self.queues.deliveries if taken.session == session)
        return [ops.Ack(names[taken.queue], taken.fence.assigned) for taken in own if taken.fence]

    def finish(self) -> None:
        """Check invariant 3."""
        self.apply(by_leader(ExpireSessions(list(self.oracle.model.sessions))))
        session = self.open()
        self.send(session, *map(ops.Resume, NAMES))
        self.now_ms += STALLED_MS
        for _ in range(200):
            self.now_ms += 100
            self.send(session, *(ops.ClaimMany([name], ops.CLAIMED_MAX, [], wait=False) for name in NAMES))
            self.send(session, *self.acks(session))
            if not any(self.machine.query(ops.Unfinished(name))[1] for name in NAMES):
                break
        self.restore_twin()
        assert self.send(session, *(ops.Get(name, ops.ALL) for name in NAMES)) == [(Code.OK, [])] * len(NAMES)


def first_version(seed: int) -> int:
    return {0: ITEM_GROUPS_SINCE, 1: ITEM_GROUPS_SINCE, 6: JOB_IDS_SINCE - 1}.get(
        seed % 7, THIS_RELEASE.max_version
    )


class Run(Store):
    """Random commands of four sessions. A bare run sets no options, so that an empty queue is deleted.

    Some runs start at an older cluster version, and are upgraded along the way.
    """

    def __init__(self, seed: int) -> None:
        super().__init__(first_version(seed))
        self.blockers: dict[ops.Place, str] = {}  # every blocker id so far, with its group
        self.rng = rng = random.Random(seed)
        self.is_bare = seed % 3 == 0
        self.grouped_share = rng.choice([0.9, 0.6, 0.3])
        self.sessions = [self.open() for _ in range(4)]
        self.weights = {
            self._put: 24,
            self._claim: 15,
            self._get: 6,
            self._undo: 6,
            self._end_claim: 18,
            self._commit: 6,
            self._change_item: 5,
            self._control: 4,
            self._skip: rng.choice([0, 2, 6]),
            self._change_group: rng.choice([0, 2, 6]),
            self._clear: rng.choice([1, 6]),
            self._configure: 0 if self.is_bare else rng.choice([1, 6]),
        }
        for name in () if self.is_bare else NAMES:
            times = {"unused_ttl_ms": [None] * 4 + [2000], "time_limit_ms": [None, 300]}
            options = OptionMap(
                rng.choice([0, 0, 10]),
                rng.choice([0, 50]),
                rng.choice([2, 2, 7]),
                rng.choice([None, JOBS]) if name == DEAD else DEAD,
                **{option: rng.choice(values) for option, values in times.items()},
                group_limit=rng.choice([None, 0, 1, 2, 3]),
            )
            self.send(self.sessions[0], ops.ConfigureMapped(name, options))

    def play(self, batches: int) -> None:
        rng = self.rng
        for _ in range(batches):
            self.now_ms += rng.choice([0, 0, 0, 1, 1, 30, 150])
            self.apply(*self._commands(rng.choice([1, 1, 4])))
            if rng.random() < 0.2:
                self.restore_twin()
            if rng.random() < 0.015:
                self.apply(by_leader(RaiseVersion(THIS_RELEASE.max_version, THIS_RELEASE.name)))
            if rng.random() < (0.01 if self.oracle.model.fullness is QuotaState.HAS_ROOM else 0.2):
                self.apply(by_leader(SetFullness(rng.choice([QuotaState.HAS_ROOM, QuotaState.FULL]))))
            if rng.random() < 0.03:
                self.apply(by_leader(ExpireSessions([self.sessions.pop(rng.randrange(4))])))
                self.sessions.append(self.open())
        self.apply(by_leader(SetFullness(QuotaState.HAS_ROOM)))
        self.finish()

    def _commands(self, count: int) -> Iterator[Command[Any]]:
        for make in self.rng.choices(list(self.weights), list(self.weights.values()), k=count):
            session, name = self.rng.choice(self.sessions), self.rng.choice([JOBS] * 3 + NAMES)
            operations = [make(session, name)]
            if make == self._configure and self.rng.random() < 0.5:
                # Bare values run out before the admission timer fires.
                claim_all = ops.ClaimMany([name], 30, [], wait=False)
                operations = [claim_all, self._put_bare(name), *operations, claim_all]
            for operation in operations:
                if version_needed(operation) <= self.oracle.model.version:
                    yield self.command(session, operation, confirms=self.rng.random() < 0.3)

    def _put_bare(self, name: bytes) -> ANY:
        """Put items without headers, which take faster paths."""
        return ops.Put(name, [pack_value(next(self.numbers)) for _ in range(3)], wait=False)

    def _rarely(self, value: int) -> int:
        return value if self.rng.random() < 0.2 else 0

    def _key(self) -> bytes:
        return pack_name(self.rng.randrange(4))

    def _declared(self, **flags: Any) -> OptionMap:
        declares = not self.is_bare and self.rng.random() < 0.1
        return OptionMap(group_limit=self.rng.randrange(3) if declares else None, yields=True, **flags)

    def _put(self, session: int, name: bytes, *, may_wait: bool = True) -> ANY:
        rng = self.rng
        key = self._key() if rng.random() < 0.2 else None
        flag = (
            "has_group"
            if rng.random() < self.grouped_share
            else rng.choice(["has_left_group", "", *[None] * 4])
        )
        if flag is None:
            return self._put_bare(name)
        flags: dict[str, Any] = {flag: True} if flag else {}
        if flag != "has_group" and key is None and rng.random() < 0.5:
            flags["dead_key"] = DeadKey(self._key(), rng.choice([0, 200]))
        return self.put(
            name,
            rng.choice("aabc"),
            1 if key else rng.choice([1, 2, 5]),
            self._declared(**flags),
            key=key,
            once_for_ms=rng.choice([0, 200]) if key else 0,
            delay_ms=self._rarely(80),
            priority=self._rarely(3),
            ttl_ms=self._rarely(rng.choice([30, 60, 150, 600])),
            wait=may_wait and rng.random() < 0.4,
        )

    def _from_11(self, *choices: Any) -> tuple[Any, ...]:
        return choices if self.machine.version >= JOB_IDS_SINCE else ()

    def _claim(self, session: int, name: bytes) -> ANY:
        rng, wait = self.rng, self.rng.random() < 0.4
        if rng.random() < 0.5:
            return rng.choice([ops.ClaimExplained, *self._from_11(ops.ClaimStamped)])(name, wait=wait)
        names = rng.sample(NAMES, rng.randint(1, 3))
        claim_many = rng.choice([ops.ClaimManyMapped, *self._from_11(ops.ClaimRuns)])
        return claim_many(names, rng.choice([1, 4]), [self._declared() for _ in names], wait=wait)

    def _get(self, session: int, name: bytes) -> ANY:
        count = self.rng.choice([1, 1, ops.ALL, 3, 8])
        return ops.GetMapped(name, count, self._declared(), wait=self.rng.random() < 0.5)

    def _undo(self, session: int, name: bytes) -> ANY:
        taken = [one.sequence for one in self.queues.deliveries if one.session == session]
        waits = [wait.sequence for wait in self.oracle.model.waits if wait.session == session]
        return self.rng.choice([Confirm(), *map(Return, taken), *map(Cancel, waits)])

    def _end_claim(self, session: int, name: bytes) -> ANY:
        ack = self.rng.choice(self.acks(session) or [ops.Ack(name, 1)])
        claim = ack.name, ack.fence
        reason = self.rng.choice(REASONS)
        nack = ops.NackExplained(*claim, self.rng.choice([None, None, 0, 200]), reason)
        snooze = ops.Snooze(*claim, self.rng.choice([0, 0, 40, 200, STALLED_MS]))
        others = [ops.Unclaim(*claim), ops.Reject(*claim, reason)]
        some = self.rng.choices(self.acks(session) or [ack], k=3)  # with repeats, and of other queues
        others += self._from_11(ops.AckMany(ack.name, [ack.fence, *(each.fence for each in some)]))
        others += [] if self.is_bare else [ops.TakeBack(*claim)]
        return self.rng.choice([ack, ack, ack, nack, nack, nack, snooze, snooze, *others])

    def _skip(self, session: int, name: bytes) -> ANY:
        """Skip in a group, or by an id that may be outdated. Only items with a key are ever rescheduled."""
        if (jobs := self.jobs(name)) and self.rng.random() < 0.3:
            job_id, group = self.rng.choice(jobs[:5])
            return ops.SkipJob(name, ops.SkipJobStep((group or "a").encode(), job_id=job_id, drops=True))
        items = [item for queue in self.queues.table.values() for item in queue.waiting]
        items += [item for taken in self.queues.deliveries for item in taken.items]
        self.blockers |= {item.blocker_id: item.group for item in items if item.blocker_id and not item.key}
        named = list(self.blockers.items())[-4:]
        item, group = self.rng.choice([*named, *((None, group) for group in "aabc")])
        return ops.SkipItem(name, ops.SkipStep(group.encode(), item=item, drops=self.rng.random() < 0.7))

    def _change_group(self, session: int, name: bytes) -> ANY:
        step = ops.GroupStep(self.rng.choice("aabc").encode())
        moves = [ops.MoveGroup(source, name, count, step) for source in (DEAD, JOBS) for count in (1, 9)]
        return self.rng.choice([*moves, ops.ClearGroup(name, step), ops.ClearGroup(name, step)])

    def _commit(self, session: int, name: bytes) -> ANY:
        acks = self.acks(session)
        puts = [self._put(session, name, may_wait=False) for _ in range(self.rng.randint(not acks, 2))]
        changes = [*acks[: self.rng.choice([1, 9])], *puts]
        return CommitWithPartial([], self.rng.sample(changes, len(changes)))

    def _change_item(self, session: int, name: bytes) -> ANY:
        key = self._key()
        return self.rng.choice(
            [ops.CancelItem(name, key), *(ops.Reschedule(name, key, ms) for ms in (0, 90))]
        )

    def _control(self, session: int, name: bytes) -> ANY:
        moves = [ops.Move(source, name, count) for source in (DEAD, name) for count in (1, 9)]
        return self.rng.choice([*moves, *moves, ops.Pause(name), *[ops.Resume(name)] * 4, ops.Close(name)])

    def _clear(self, session: int, name: bytes) -> ANY:
        return ops.Clear(name, self.rng.choice([2, 4, 5000]))

    def _configure(self, session: int, name: bytes) -> ANY:
        limits = [OptionMap(group_limit=limit) for limit in (0, 0, 1, 1, 2, 4)]
        return ops.ConfigureMapped(name, self.rng.choice([*limits, OptionMap(self.rng.choice([0, 5, 10]))]))


def play(seed: int) -> None:
    budgets = [(ADMITTED_PER_BATCH_MAX, LEFTOVERS_PER_BATCH_MAX), (1, 1), (1, 1), (3, 2)]
    admitted, leftovers = budgets[seed % len(budgets)]
    deferring = {"served_per_batch": 1} if seed % 5 == 0 else {}
    with tuned({"admitted_per_batch": admitted, "leftovers_per_batch": leftovers, **deferring}):
        Run(seed).play(150)


@pytest.mark.parametrize("seed", range(examples(240)))
def test_queue_groups_match_reference_model(seed: int) -> None:
    play(seed)


def differs_from_model(seed: int) -> bool:
    """Whether a run fails invariant 1. The twin, which is as broken as the machine, does not count."""
    try:
        play(seed)
    except (Violation, AssertionError) as error:
        return bool(re.search(r"expected|, not ", str(error)))
    return False


@pytest.mark.parametrize("name", [name for name in VARIANTS if name.startswith(BROKEN_GROUPS)])
def test_queue_model_catches_broken_groups(name: str) -> None:
    with VARIANTS[name].apply():
        assert any(map(differs_from_model, range(60)))


@pytest.mark.parametrize("shift", [-1, 1])
@pytest.mark.parametrize(
    "gate", ["DEAD_LETTER_KEYS", "KEY_WINDOW", "RETRY_JITTER", "CLEAR_NEWEST_FIRST", "CRASH_COUNT"]
)
def test_queue_model_notices_a_moved_gate(gate: str, shift: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, module in list(sys.modules.items()):
        if name.startswith("raftcoord.objects.queue.replica.") and hasattr(module, f"{gate}_SINCE"):
            monkeypatch.setattr(module, f"{gate}_SINCE", getattr(module, f"{gate}_SINCE") + shift)
    affected = ITEM_GROUPS_SINCE if shift < 0 else ITEM_GROUPS_SINCE + 1  # all these gates are at version 10
    assert any(differs_from_model(seed) for seed in range(1000) if first_version(seed) == affected)


def after_steps(machine: Machine, operation: Any, session: int) -> tuple[int, list[Any]]:
    """Repeat an operation on a group until it is done. Return its count, and the items of all queues."""
    count = 0
    for sequence in range(10**6, 10**6 + 1000):
        ((code, result),) = machine.apply(machine.now_ms, [Command(session, sequence, 0, operation)]).results
        if code != Code.OK or result["after"] is None:
            listings = (machine.query(ops.ItemsExplained(name, ops.PAGE_ITEMS_MAX))[1][1] for name in NAMES)
            return count + (0 if code else result["count"]), [sorted(map(repr, one)) for one in listings]
        count += result["count"]
        operation = replace(operation, step=replace(operation.step, after=ops.Place(*result["after"])))
    raise AssertionError(f"{operation} never ends")


@pytest.mark.parametrize("seed", range(examples(100)))
def test_small_steps_change_a_group_like_one_step(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    run = Run(7 * seed + 2)
    run.weights[run._put] *= 2
    for _ in range(40):
        run.apply(*run._commands(2))
    run.apply(by_leader(ExpireSessions(run.sessions)))  # without waiters, which could act between the steps
    session = run.open()
    run.send(session, ops.ConfigureMapped(DEAD, OptionMap(group_limit=0)))  # a step would admit parked items
    run.apply()
    data = snapshot(run.machine)
    for group in (b"a", b"b"):
        for operation in (
            ops.ClearGroup(JOBS, ops.GroupStep(group)),
            ops.SkipItem(JOBS, ops.SkipStep(group, drops=True)),
            ops.MoveGroup(DEAD, OTHER, ops.MOVED_MAX, ops.GroupStep(group)),
        ):
            expected = after_steps(restored(data), operation, session)
            with monkeypatch.context() as patch:
                patch.setattr(group_control, "STEP_ITEMS_MAX", 2)
                count, items = after_steps(restored(data), operation, session)
            assert count == expected[0]
            # Of several failing items, a skip takes one that its step sees.
            assert items == expected[1] or isinstance(operation, ops.SkipItem)


def crowded(group_count: int, version: int = THIS_RELEASE.max_version) -> tuple[Store, int]:
    """Return a store whose queue has no options, and a ready and a parked item in each group."""
    store = Store(version)
    session = store.open()
    puts = (store.put(JOBS, str(group), 2, OptionMap(has_group=True)) for group in range(group_count))
    store.send(session, *puts)
    return store, session


def test_clearing_thousands_of_groups_keeps_the_queue_until_its_admission_timer() -> None:
    count = 2 * ADMITTED_PER_BATCH_MAX + 50
    store, session = crowded(count, ITEM_GROUPS_SINCE)  # later versions clear parked items first
    store.send(session, ops.Clear(JOBS, count), ops.Clear(JOBS, count))
    assert store.queues.table[JOBS].admit_ms is not None
    store.restore_twin()
    store.now_ms += 1
    store.apply()
    assert store.machine.counts()["queues"] == 0


def test_clearing_thousands_of_groups_in_several_requests_admits_no_parked_item() -> None:
    store, session = crowded(1500)
    parked = set(store.queues.table[JOBS].parked)
    for _ in range(3):
        assert store.send(session, ops.Clear(JOBS, 1000)) == [(Code.OK, 1000)]
        assert not any(item.has_slot for item in parked)
    assert store.machine.counts()["queues"] == 0


@pytest.mark.parametrize("is_raised", [False, True], ids=["moved", "raised"])
def test_queue_admits_more_groups_than_fit_into_a_batch(is_raised: bool) -> None:
    store, session = crowded(ADMITTED_PER_BATCH_MAX + 2 * LEFTOVERS_PER_BATCH_MAX + 50)
    if is_raised:
        store.send(session, ops.ConfigureMapped(JOBS, OptionMap(group_limit=0)))
    else:
        store.send(session, *[ops.Move(JOBS, OTHER, 1000)] * 2)
    store.restore_twin()
    store.now_ms += 1
    store.apply()
    assert store.queues.table[JOBS].admit_ms is not None
    store.finish()


@pytest.mark.parametrize(("limit", "code"), [(1, Code.FULL), (0, Code.OK)])
def test_queue_transaction_counts_on_a_waiting_batch_only_if_no_item_can_be_parked(
    limit: int, code: Code
) -> None:
    store = Store()
    session = store.open()
    store.send(session, ops.PutMapped(JOBS, [b"\x01"] * 2, OptionMap(3, group_limit=limit)), ops.Get(JOBS, 3))
    put = store.put(JOBS, "a", 2, OptionMap(has_group=True), wait=False)
    assert store.send(session, CommitWithPartial([], [put]))[0][0] == code
