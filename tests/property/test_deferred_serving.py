"""Crowded wait queues under tiny budgets, checked by the simulation's oracle.

Each log starts at cluster version 8 and is upgraded. A second machine is often restored from a snapshot.
"""

import random
from typing import Any

import pytest

from raftcoord.machine import Machine
from raftcoord.machine.serving import Serving
from raftcoord.objects.barrier import operations as barrier
from raftcoord.objects.event import operations as event
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.limit import operations as limit
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.lock.state import Locks
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.queue.options import Options
from raftcoord.objects.queue.replica.state import Queues
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.semaphore.state import Semaphores
from raftcoord.objects.store.operations import Commit, CommitInOrder
from raftcoord.objects.store.state import Store
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.fenced import Fenced, Guards, TokenRange
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.quota import QuotaState, SetFullness
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import Cancel, CloseSession, OpenSession
from raftcoord.protocol.values import pack_name, pack_value
from raftcoord.protocol.versions import THIS_RELEASE
from raftcoord.testing.world.violation import Violation
from simulator.checks.oracle import Oracle
from simulator.checks.prefix_recount import counted_by_prefix, recounted_by_prefix
from simulator.checks.probe import postponed_waits, size_of_store, with_postponed_waits
from simulator.scenarios.knobs import tuned
from tests.support.hypothesis_profiles import examples
from tests.support.machine_harness import by_leader, entry, restored, snapshot

pytestmark = pytest.mark.slow

NAMES = [pack_name(name) for name in ("a/1", "a/2", "b/1")]


def on_queues(rng: random.Random, fence: int) -> Operation[Any]:
    names, count, wait = rng.sample(NAMES, rng.randint(1, 3)), rng.randint(1, 3), rng.random() < 0.75
    name, values = names[0], [pack_value(rng.randrange(10**6)) for _ in range(rng.randint(1, 4))]
    common = [
        queue.Get(name, count, wait=wait),
        queue.Claim(name, wait=wait),
        queue.ClaimMany(names, count, [], wait=wait),
        queue.PutLabelled(name, values, priority=count, wait=wait),
        queue.Put(name, values, delay_ms=rng.choice([0, 0, 5]), wait=wait),
    ]
    rare = [
        Commit([], [queue.Put(one, values, wait=False) for one in names]),
        CommitInOrder([], [queue.Put(name, [value], wait=False) for value in values]),
        queue.Configure(name, Options(maxsize=rng.choice([0, 3, 4, 4]))),
        queue.Get(name, queue.ALL, wait=False),
        queue.Nack(name, fence),
        queue.Resume(name),
        rng.choice([queue.Pause(name), queue.Close(name), queue.Clear(name, 2), queue.Move(*NAMES[1:], 2)]),
    ]
    return rng.choice(3 * common + rare)


def on_locks(rng: random.Random, fence: int) -> Operation[Any]:
    names = rng.sample(NAMES, rng.randint(1, 3))
    count, shared, wait = rng.randint(1, len(names)), rng.random() < 0.7, rng.random() < 0.7
    return rng.choice([lock.Acquire(names, count, shared, wait=wait), lock.Release(fence)])


def on_broadcasts(rng: random.Random, fence: int) -> Operation[Any]:
    name, value = rng.choice(NAMES[1:]), pack_value(rng.randrange(10**6))
    waits = [event.Wait(name), variable.Get(name), topic.Read(name, 0, rng.randint(1, 2))]
    waits += [barrier.Arrive(name, 5), semaphore.Acquire(name, 1), limit.Take(name, 1, 20, 1, 1000)]
    changes = [event.Set(name), event.Clear(name), variable.Set(name, value, ttl_ms=2), barrier.Reset(name)]
    changes += [topic.Publish(name, 9, 999, 0, [value] * 2), topic.Delete(name), semaphore.Close(name)]
    changes += [limit.Take(name, 9, 1, 1, 0, wait=False)]
    return rng.choice(3 * waits + changes)


def on_semaphores(rng: random.Random, fence: int) -> Operation[Any]:
    name, declared, wait = rng.choice(NAMES[1:]), rng.choice([1, 1, 1, 3]), rng.random() < 0.75
    common = [
        semaphore.Acquire(name, declared, stays=False, wait=wait),
        semaphore.AcquireTimed(name, declared, unused_ttl_ms=2, wait=wait),
        semaphore.Release(name, fence),
    ]
    configure = semaphore.Configure(name, rng.choice([1, 2, 6, 20]))
    return rng.choice([*5 * common, configure, configure, semaphore.Close(name)])


WORKLOADS = (on_queues, on_locks, on_queues, on_broadcasts, on_semaphores)


class Run:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.choose = WORKLOADS[seed % len(WORKLOADS)]
        self.machine, self.twin, self.oracle = Machine(KINDS), Machine(KINDS), Oracle()
        self.index = self.sequence = 0
        self.retries: list[Command[Any]] = []

    def command(self) -> Command[Any]:
        rng, sessions = self.rng, list(self.machine._context.sessions.values())
        self.sequence += 1
        if len(sessions) < 3:
            return by_leader(OpenSession(rng.randbytes(16), 1000, ""))
        if self.retries and rng.random() < 0.2:
            return self.retries.pop(0)
        session, chance = rng.choice(sessions), rng.random()
        operation = self.choose(rng, min(session.holds, default=1))
        if chance < 0.06 and session.waits:
            operation = CloseSession() if chance < 0.02 else Cancel(rng.choice(list(session.waits)))
        return Command(session.id, self.sequence, max(0, self.sequence - 30), operation)

    def apply(self, *commands: Command[Any]) -> None:
        self.index += 1
        before, slices = snapshot(self.twin), self.machine.begin_snapshot()
        if self.rng.random() < 0.5:
            self.twin = restored(before)
        payload = entry(self.index, *commands)
        applied = self.machine.apply_entry(payload)
        self.oracle.apply_entry(self.index, payload, applied, postponed_waits(self.machine))
        if b"".join(slices) != before or self.twin.apply_entry(payload) != applied:
            raise Violation("same log, same state", f"the restored machine differs at {self.index}")
        assert self.twin.counts() == self.oracle.model.counts()
        assert self.twin.store_bytes == self.machine.store_bytes == size_of_store(self.machine)
        assert counted_by_prefix(self.twin) == recounted_by_prefix(self.machine)
        self.retries += [
            one for one, (code, _) in zip(commands, applied.results, strict=True) if code == Code.BUSY
        ]

    def play(self) -> None:
        knobs = {"served_per_batch": [0, 1, 2, 8], "released_per_batch": [2, 4, 1000]}
        with tuned({name: self.rng.choice(values) for name, values in knobs.items()}):
            for version, batches in ((8, 23), (THIS_RELEASE.max_version, 35)):
                self.apply(by_leader(RaiseVersion(version, THIS_RELEASE.first_releases[version - 1])))
                for _ in range(batches):
                    self.apply(*(self.command() for _ in range(self.rng.randrange(10))))
            self.twin.reset_for_restore(10**6)
            assert self.twin.is_at_rest
            for _ in range(200):
                self.machine.apply(self.index, [])
            assert self.machine.next_deadline_ms() != 0


@pytest.mark.parametrize("seed", range(len(WORKLOADS) * examples(50)))
def test_deferral_changes_no_order_and_gives_no_false_result(seed: int) -> None:
    Run(seed).play()


class FencedRun(Run):
    """Each session holds a lock, whose token guards its waits in up to 30 ranges. The quota state varies."""

    def command(self) -> Command[Any]:
        command, rng, name = super().command(), self.rng, NAMES[0]
        session = self.machine._context.sessions.get(command.session)
        if session is None or isinstance(command.operation, Cancel | CloseSession):
            return command
        if not session.holds or self.machine.version < THIS_RELEASE.max_version:
            return Command(session.id, self.sequence, 0, lock.Acquire([name], 1, True, wait=False))
        if rng.random() < 0.1:
            return by_leader(SetFullness(rng.choice([QuotaState.HAS_ROOM] * 3 + [QuotaState.OVERFULL])))
        token = max(session.holds)
        guards = Guards((TokenRange(token, 1),) * rng.choice([1, 9, 10, 11, 30]))
        take = limit.Take(name, 20, 2, rng.choice([1, 1, 20]), 4)
        writes = [take] * 12 + [queue.Get(name, 1), queue.Claim(name), queue.ClaimMany(NAMES, 2, [])]
        choices: list[Operation[Any]] = [Fenced(write, guards) for write in writes]
        choices += [take, queue.Put(name, [pack_value(1)] * 2)]
        # The model is slow while a wait has lost its token, and a wait for a permit ends soon.
        if all(isinstance(waiter.operation, limit.Take) for waiter in session.waits.values()):
            choices.append(lock.Release(token))
        return Command(session.id, self.sequence, command.acked, rng.choice(choices))

    def play(self) -> None:
        # A postponed wait stays overdue, so its timer fires until the batch's expiry budget is spent.
        with with_postponed_waits(), tuned({"expiries_per_batch": 6}):
            super().play()


@pytest.mark.parametrize("seed", range(examples(50)))
def test_model_knows_the_bounds_of_fenced_waits(seed: int) -> None:
    FencedRun(seed).play()


@pytest.mark.parametrize(
    ("constant", "value"),
    [
        ("machine.OVERFULL_WAIT_RANGES_MAX", 9),
        ("machine.OVERFULL_WAIT_RANGES_MAX", 11),
        ("context._RANGES_PER_ITEM", 9),
    ],
)
def test_checks_notice_another_bound_of_fenced_waits(
    constant: str, value: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"raftcoord.machine.{constant}", value)
    with pytest.raises(Violation):
        [FencedRun(seed).play() for seed in range(50)]


def test_put_is_cancelled_after_its_queue_was_closed_and_created_again() -> None:
    run, name, values = Run(0), NAMES[0], [pack_value(1)]
    run.apply(by_leader(RaiseVersion(THIS_RELEASE.max_version, THIS_RELEASE.name)))
    run.apply(by_leader(OpenSession(bytes(16), 1000, "")))
    (session,) = run.machine.sessions()
    operations = [
        queue.Configure(name, Options(maxsize=1)),
        queue.Put(name, values, wait=False),
        queue.Put(name, values, wait=True),
        queue.Close(name),
        queue.Get(name, 1, wait=True),
        queue.Put(name, values, wait=False),
        Cancel(3),
    ]
    commands = [Command(session.id, sequence, 0, one) for sequence, one in enumerate(operations, start=1)]
    with tuned({"served_per_batch": 0}):
        run.apply(*commands)


@pytest.mark.parametrize(
    ("owner", "method", "first_seed"),
    [
        (Queues, "must_retry", 0),
        (Queues, "resume", 0),
        (Store, "must_retry", 0),
        (Locks, "must_retry", 1),
        (Locks, "resume", 1),
        (Locks, "on_restored", 1),
        (Semaphores, "must_retry", 4),
        (Semaphores, "resume", 4),
        (Serving, "load", 0),
    ],
)
def test_checks_notice_a_method_that_does_nothing(
    owner: type, method: str, first_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, method, lambda *arguments: None)
    with pytest.raises(Violation):
        [Run(seed).play() for seed in range(first_seed, 125, len(WORKLOADS))]
