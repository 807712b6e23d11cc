"""The bulk paths for claims and acknowledgements must match the general paths, which older replicas run."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import pytest

from raftcoord.objects.queue import operations as queues
from raftcoord.objects.queue.options import OptionMap
from raftcoord.objects.queue.replica.state import Queues
from raftcoord.objects.store.operations import CommitInOrder
from raftcoord.protocol.cluster import RaiseVersion
from tests.support.machine_harness import Harness, by_leader, snapshot

NAMES = [b"\xa1a", b"\xa1b"]
PATHS = ("grant_plain", "ack_all")
SEEDS = 20


def random_operation(rng: random.Random, name: bytes, held: list[int]) -> Any:
    pick, count = rng.choice, rng.randint(1, 9)
    fences = held[:count] + pick([[], [], [], held[:1], [2]])  # sometimes repeated, or not held
    options = OptionMap(
        maxsize=pick([0, 12]),
        time_limit_ms=pick([0, 150]),
        deliveries_max=pick([0, 1, 2]),
        unused_ttl_ms=pick([0, 200]),
    )
    common: list[Any] = [
        queues.Put(name, [bytes(rng.randint(1, 9)) for _ in range(count)]),
        queues.ClaimManyExplained(pick([[name], NAMES]), count, [], wait=pick([True, False])),
        CommitInOrder([], [queues.Ack(name, fence) for fence in fences]),
    ]
    rare: list[Any] = [
        queues.Nack(name, held[0], 0),
        queues.Unclaim(name, held[-1]),
        queues.CancelItem(name, b"k"),
        queues.PutTimed(
            name, [b"y"], key=b"k", priority=pick([0, 1]), once_for_ms=pick([0, 50]), ttl_ms=pick([0, 90])
        ),
        queues.ConfigureMapped(name, options),
    ]
    return pick(common * 4 + rare)


def history(seed: int) -> list[object]:
    rng, harness, seen = random.Random(seed), Harness(), list[object]()
    harness.apply(by_leader(RaiseVersion(6, "0.6.0")))
    clients, machine = [harness.open(), harness.open()], harness.machine
    for _ in range(80):
        client, name = rng.choice(clients), rng.choice(NAMES)
        claims = harness.ask(queues.Claims(name, 1000))[1][1]
        held = [fence for fence, session, *_ in claims if session == client.session]
        seen.append(client.send(random_operation(rng, name, held or [1])))
        harness.let_pass(rng.randrange(20))
        seen += [harness.take_completed(), harness.ask(queues.Summarize(name))]
        seen += [machine.store_bytes, machine.next_deadline_ms(), snapshot(machine)]
    return seen


def test_bulk_paths_give_same_responses_and_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    uses = Counter[str]()
    for path in PATHS:
        original = getattr(Queues, path)

        def counted(*arguments: Any, method: Any = original) -> Any:
            result = method(*arguments)
            uses[method.__name__] += bool(result)
            return result

        monkeypatch.setattr(Queues, path, counted)
    fast = [history(seed) for seed in range(SEEDS)]
    assert all(uses[path] > SEEDS for path in PATHS), uses
    for path in PATHS:
        monkeypatch.setattr(Queues, path, lambda *_: False)
    for seed in range(SEEDS):
        assert history(seed) == fast[seed], seed
