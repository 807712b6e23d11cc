"""Random queue histories, and a digest of each one's responses, sizes, deadlines and snapshots.

`queue_histories.json` has the digests of the first code with each cluster version, which replicas of later
releases must reproduce. To print a release's digests, run this file with its checkout in `PYTHONPATH`.
"""

import contextlib
import hashlib
import json
import random
import sys
from unittest import mock

import msgspec

from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.options import OptionMap
from raftcoord.objects.store.operations import CommitInOrder
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.requests import Command
from raftcoord.protocol.values import pack_value
from raftcoord.protocol.versions import THIS_RELEASE
from tests.support import machine_harness
from tests.support.machine_harness import Harness, by_leader, snapshot

NAMES = [b"\xa1a", b"\xa1b", b"\xa1c"]
VERSIONS = [2, 3, 4, 5, 6, 9, 9, 9, 9, 10, 10, 10, 10]
STEPS = 120
SEEDS = 6 * len(VERSIONS)
# Odd seeds shrink these limits, so that short histories reach them.
SMALL_LIMITS = {
    "RESULT_BYTES_MAX": 70,
    "HOLDERS_MAX": 25,
    "ADMITTED_PER_BATCH_MAX": 4,
    "LEFTOVERS_PER_BATCH_MAX": 1,
    "CHUNK_VALUES_MAX": 4,
    "BLOCK_VALUES_MAX": 6,
}
LIMITED_MODULES = ("raftcoord.objects.queue.replica", "raftcoord.machine.sorted_list")


def version_of(seed):
    return VERSIONS[seed % len(VERSIONS)]


def _values(rng):
    return [bytes(rng.randint(1, 9)) for _ in range(rng.choice([1, 2, 5, 9, 25]))]


def _acks(rng, held):
    acks = rng.sample(held, len(held)) if rng.random() < 0.3 else held[rng.randrange(3) :] or held
    wrong = rng.choice([[]] * 6 + [held[:1], [(NAMES[0], 2)]])  # repeated, or not held
    return CommitInOrder([], [ops.Ack(*each) for each in acks[: rng.choice([2, 7, 40])] + wrong])


def _grouped_put(rng, name):
    headers = pack_value({ops.GROUP_HEADER: rng.choice("abcd")})
    labels = {"priority": rng.choice([0, 0, 1]), "ttl_ms": rng.choice([0, 300, 900]), "headers": headers}
    if rng.random() < 0.2:
        return ops.PutMapped(name, [b"x"], OptionMap(has_group=True), key=rng.choice([b"k", b"l"]), **labels)
    return ops.PutMapped(name, _values(rng), OptionMap(has_group=True), **labels)


def _group_operations(rng, held):
    """Parked items, some with a TTL, are admitted by acknowledgments and when the last item is taken."""
    return [
        _grouped_put(rng, NAMES[0]),
        ops.ClaimMany(NAMES[:1], rng.choice([1, 2, 5, 25]), [], wait=False),
        _acks(rng, held),
        ops.ConfigureMapped(NAMES[0], OptionMap(group_limit=rng.choice([1, 3, 9]))),
    ]


def _all_operations(rng, held):
    pick, name, values = rng.choice, rng.choice(NAMES), _values(rng)
    count, key = pick([1, 2, 5, 9, 25]), pick([b"k", b"l", b"m"])
    labels = {"priority": pick([0, 0, 1, 2]), "headers": pick([None, pack_value({"a": "b"})])}
    options = OptionMap(
        maxsize=pick([0, 0, 40]),
        time_limit_ms=pick([0, 150, 900]),
        deliveries_max=pick([0, 1, 2, 3]),
        dead_letters=pick([None, NAMES[2]]),
        unused_ttl_ms=pick([0, 0, 200]),
    )
    claim_many = pick([ops.ClaimMany, ops.ClaimManyExplained])
    return [
        *[ops.Put(name, values), ops.PutLabelled(name, values, **labels), _acks(rng, held)] * 3,
        *[claim_many(pick([[name], NAMES]), count, [], wait=pick([True, False]))] * 8,
        *[_grouped_put(rng, name), ops.Nack(*pick(held), pick([None, 0, 20]))] * 3,
        ops.PutTimed(name, values, ttl_ms=pick([90, 900]), **labels),
        ops.Put(name, values, delay_ms=30),
        ops.PutLabelled(name, values[:1], key=key, once_for_ms=pick([0, 50]), **labels),
        ops.Put(name, values[:1], key=key),
        ops.CancelItem(name, key),
        ops.NackExplained(*held[0], None, ops.Reason(b"Error", b"message", b"details")),
        ops.Unclaim(*held[-1]),
        ops.Ack(*pick(held)),
        ops.Extend(*pick(held), 400),
        pick([ops.Claim, ops.ClaimLabelled, ops.ClaimExplained])(name, wait=pick([True, False])),
        ops.Get(name, count, wait=False),
        pick([ops.Clear(name, count), ops.Move(name, pick([each for each in NAMES if each != name]), count)]),
        ops.ConfigureMapped(name, options),
        ops.ConfigureMapped(name, OptionMap(group_limit=pick([0, 1, 3, 9]))),
        ops.Configure(name, (None, pick([0, 10]), pick([1, 2, 3]), None)),
    ]


def _operation(rng, version, held, *, has_only_groups):
    choices = (_group_operations if has_only_groups else _all_operations)(rng, held)
    if version >= 10 and rng.random() < 0.15:
        claim, step = rng.choice(held), ops.GroupStep(rng.choice("abcd").encode())
        choices = [
            ops.Snooze(*claim, rng.choice([0, 20])),
            ops.Reject(*claim, ops.Reason(b"Error")),
            ops.ClearGroup(claim[0], step),
            ops.Clear(claim[0], 2),
        ]
    return rng.choice([each for each in choices if each.since <= version])


def _run(seed):
    rng, harness, version = random.Random(seed), Harness(), version_of(seed)
    harness.apply(by_leader(RaiseVersion(version, "0.16.0")))
    clients = [harness.open(), harness.open()]
    for _ in range(STEPS):
        batch = []
        for client in rng.sample(clients, rng.choice([1, 1, 2])):
            holds = sorted(harness.machine._context.sessions[client.session].holds.items())
            held = [(name, fence) for fence, (_, name) in holds] or [(NAMES[0], 1)]
            operation = _operation(rng, version, held, has_only_groups=version >= 9 and seed % 4 == 1)
            client.sequence += 1
            batch.append(Command(client.session, client.sequence, max(0, client.sequence - 3), operation))
        yield harness.apply(*batch).results
        harness.let_pass(rng.randrange(20))
        if rng.random() < 0.02:
            harness.expire(clients.pop(0))
            clients.append(harness.open())
        if rng.random() < 0.02:
            harness.restore()
        machine = harness.machine
        yield harness.take_completed(), [harness.ask(ops.Summarize(name)) for name in NAMES]
        yield machine.store_bytes, machine.next_deadline_ms(), snapshot(machine)


def digest(seed):
    """Run a seed's history, and return its digest."""
    hashed = hashlib.sha256()
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(machine_harness, "WATCHED_BYTES_MAX", 0))
        for name, module in list(sys.modules.items()) if seed % 2 else ():
            for limit in SMALL_LIMITS.keys() & vars(module) if name.startswith(LIMITED_MODULES) else ():
                stack.enter_context(mock.patch.object(module, limit, SMALL_LIMITS[limit]))
        for seen in _run(seed):
            hashed.update(msgspec.msgpack.encode(seen))
    return hashed.hexdigest()[:16]


if __name__ == "__main__":
    seeds = range(int(sys.argv[1]) if sys.argv[1:] else SEEDS)
    known = [seed for seed in seeds if version_of(seed) <= THIS_RELEASE.max_version]
    print(json.dumps({seed: digest(seed) for seed in known}, indent=2))
