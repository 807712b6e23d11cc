"""A transaction's prechecks take linear time, and give the results that every release has given."""

import itertools
import random
import sys

import pytest

from raftcoord.machine import object_kind, serving
from raftcoord.objects.event import operations as event
from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.options import OptionMap, Options, TimedOptions
from raftcoord.objects.queue.replica import admission
from raftcoord.objects.queue.replica import queue as queue_state
from raftcoord.objects.store import state as store_state
from raftcoord.objects.store.operations import PARTS_MAX, Commit, CommitInOrder, commit_type
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.requests import Command
from raftcoord.protocol.versions import CUMULATIVE_PUT_CHECK_SINCE, SERVING_BUDGET_SINCE, THIS_RELEASE
from tests.support.machine_harness import snapshot
from tests.support.machine_replica import harness_at

# The reference: the released rule, which checks each change by going through all earlier changes again.


def reference_check_puts(kind, puts):
    if kind.context.version < CUMULATIVE_PUT_CHECK_SINCE:
        return admission._precheck_put_alone(kind, puts[-1])
    queue = kind.table.get(puts[0].name)
    if queue is None:
        if kind.is_full:
            return object_kind.TOO_MANY_OBJECTS
        queue = queue_state.Queue(puts[0].name, 0, 0)
    options, keys = queue.options, set()
    ready = delayed = dedup_keys = 0
    for put in puts:
        if error := admission._check_options(
            queue, options, put.options, len(put.values), kind.context.version
        ):
            return error
        options = options if put.options is None else options.with_defaults(admission.as_map(put.options))
        if (
            dedup_result := (Code.OK, 0)
            if put.key in keys
            else admission.check_key(queue, put, kind.context.version)
        ):
            if dedup_result[0] != Code.OK:
                return dedup_result
            continue
        if isinstance(put, ops.PutLabelled) and put.once_for_ms:
            dedup_keys += 1
            if not queue.has_room_for_keys(dedup_keys):
                return admission._TOO_MANY_KEYS
        if queue.putters or not queue.has_room(len(put.values), options, ready, delayed):
            return admission.FULL
        ready += 0 if put.delay_ms else len(put.values)
        delayed += len(put.values) if put.delay_ms else 0
        keys |= set() if put.key is None else {put.key}
    return None


def reference_prechecks(kind, session):
    changes = []

    def precheck(change):
        earlier = [each for each in changes if each.name == change.name]
        changes.append(change)
        if isinstance(change, ops.Ack):
            is_held = session.holds.get(change.fence) == (kind, change.name) and change not in earlier
            return None if is_held else kind._not_holder(change.name, change.fence)
        return reference_check_puts(kind, [each for each in (*earlier, change) if isinstance(each, ops.Put)])

    return precheck


def reference_must_retry(kind, puts):
    queue = kind.table.get(puts[0].name)
    if queue is None or not kind.context.serving.is_deferred(kind, queue.name):
        return False
    return bool(queue.putters) or reference_check_puts(kind, puts) == admission.FULL


def any_put(rng, name, version, *, wait=False):
    kind, options = rng.choice(
        [
            (kind, options)
            for kind, options, since in (
                (ops.Put, Options, 1),
                (ops.PutLabelled, Options, 2),
                (ops.PutTimed, TimedOptions, 3),
                (ops.PutMapped, OptionMap, 6),
            )
            if since <= version
        ]
    )
    key = rng.choice([None, b"%d" % rng.randrange(8)])
    declared = rng.choice([{"maxsize": rng.choice([2, 6])}, {"dead_letters": b"dead"}, {"deliveries_max": 3}])
    return kind(
        name,
        [b"v"] * (1 if key else rng.randint(1, 3)),
        options(**declared, yields=rng.random() < 0.5) if rng.random() < 0.2 else None,
        delay_ms=rng.choice([0, 0, 5]),
        key=key,
        wait=wait,
        **({"once_for_ms": 50} if key and kind is not ops.Put and rng.random() < 0.7 else {}),
    )


def any_operation(rng, version, claims):
    names = [b"a", b"a", b"a", b"b", b"c"]
    name = rng.choice(names)
    if rng.random() < 0.5:
        return rng.choice(
            [
                any_put(rng, name, version, wait=rng.random() < 0.3),
                ops.Get(name, rng.choice([1, 1, 4])),
                ops.Claim(name),
                ops.Claim(name),
                ops.Close(name) if rng.random() < 0.5 else ops.Get(name, ops.ALL),
            ]
        )
    targets = rng.choices(names, k=rng.randint(1, 7)) if version > 2 else rng.sample(names[2:], 2)
    changes = [any_put(rng, target, version) for target in targets]
    for claim in rng.choices(claims[-2:], k=rng.choice([0, 0, 1, min(2, version - 1)])) if claims else ():
        changes.insert(rng.randint(0, len(changes)), ops.Ack(*claim))
    return commit_type(changes, CommitInOrder if version > 2 else Commit)([], changes)


def history(version, seed, prechecks=None):
    """Yield each command of a random history with its result, and then the final snapshot."""
    rng, harness, claims = random.Random(seed), harness_at(version), []
    machine, session, sequences = harness.machine, harness.open().session, itertools.count(1)
    if prechecks:
        machine.kind("queues").begin_prechecks = lambda session: prechecks(machine.kind("queues"), session)
    for now_ms in range(25):
        batch = [any_operation(rng, version, claims) for _ in range(4)]
        applied = machine.apply(now_ms, [Command(session, next(sequences), 0, each) for each in batch])
        for operation, result in zip(batch, applied.results, strict=True):
            if isinstance(operation, ops.Claim) and result[0] == Code.OK:
                claims.append((operation.name, result[1][0]))
            yield operation, result
    yield None, snapshot(machine)


@pytest.mark.parametrize("version", range(2, THIS_RELEASE.max_version + 1))  # 1 has no transactions
def test_queue_prechecks_agree_with_released_rule(version, monkeypatch):
    monkeypatch.setattr(queue_state, "ONCE_KEYS_MAX", 3)
    monkeypatch.setattr(object_kind, "OBJECTS_PER_KIND_MAX", 2)
    monkeypatch.setattr(serving, "SERVED_PER_BATCH_MAX", 1)
    codes = set()
    for seed in range(20):
        actual = list(history(version, seed))
        with monkeypatch.context() as patch:
            for module in (admission, store_state):
                patch.setattr(module, "must_retry_puts", reference_must_retry)
            assert actual == list(history(version, seed, reference_prechecks)), f"seed {seed}"
        codes |= {result[0] for operation, result in actual if isinstance(operation, Commit)}
    assert codes >= {Code.OK, Code.FULL, Code.CONFLICT, Code.TOO_LARGE, Code.LIMIT, Code.NOT_HOLDER}
    assert (Code.BUSY in codes) == (version >= SERVING_BUDGET_SINCE)


def keyed_put(number, **more):
    return ops.PutLabelled(b"q", [b"v"], key=b"%d" % number, once_for_ms=50, wait=False, **more)


# By name: a function of the change's number, the number of changes, and a claim's fencing token.
CHANGES = {
    "keyed puts": lambda number, count, fence: keyed_put(number),
    "puts, the last rejected": lambda number, count, fence: keyed_put(number, options=Options(count - 1)),
    "delayed puts": lambda number, count, fence: ops.Put(b"q", [b"v"], delay_ms=1 + number, wait=False),
    "acks and puts": lambda number, count, fence: ops.Ack(b"q", fence) if number % 2 else keyed_put(number),
    "publishes": lambda number, count, fence: topic.Publish(b"t", 1000, 10_000, 0, [b"v"]),
    "events": lambda number, count, fence: (event.Clear if number % 2 else event.Set)(b"e"),
    "variables": lambda number, count, fence: variable.Set(b"%d" % number, b"\x01", ephemeral=True),
}


@pytest.mark.parametrize("name", CHANGES)
def test_transaction_cost_per_change_does_not_grow_with_its_length(name):
    def lines_per_change(count):
        harness = harness_at()
        client, executed = harness.open(), itertools.count()
        client.send(ops.Put(b"q", [b"v"] * count))
        fences = [client.send(ops.Claim(b"q"))[1][0] for _ in range(count)]
        commit = CommitInOrder([], [CHANGES[name](number, count, fences[number]) for number in range(count)])

        def trace(*_):
            next(executed)
            return trace

        previous = sys.gettrace()
        sys.settrace(trace)
        try:
            applied = harness.machine.apply(0, [Command(client.session, client.sequence + 1, 0, commit)])
        finally:
            sys.settrace(previous)
        assert applied.results[0][0] == (Code.FULL if "rejected" in name else Code.OK)
        return next(executed) / count

    assert lines_per_change(PARTS_MAX) < 1.1 * lines_per_change(PARTS_MAX // 4)
