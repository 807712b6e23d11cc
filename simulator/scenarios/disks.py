"""Disk damage: its random options, and scenarios in which it hits the only other holder of a write."""

import random
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.faults.damage import IN_PLACE_SHAPES, SHAPES
from simulator.faults.failpoints import REJOIN_FAILPOINTS, REPAIR_FAILPOINTS
from simulator.scenarios.directed_clients import QUICK, random_replica
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Step, sort_faults

SHARE: Final = 0.12  # share of the seeds without another directed scenario
SALT: Final = 443  # chosen so that no seed that a test names is selected
ROUND_MS: Final = 1900
_PLACES: Final = {
    "end": 5,
    "journal": 5,
    "batch": 2,
    "header": 1,
    "segment": 1,
    "snapshot": 2,
    "small": 2,
    "synced": 1,
}
_TAIL_SHAPES: Final = ("cut", "cut", "cut", "blank", "zeros", "old_file", "old_block", "remove")


def random_damage(rng: random.Random) -> dict[str, Any]:
    """Return the options of a "rot" fault of any place and shape."""
    what = rng.choices(list(_PLACES), list(_PLACES.values()))[0]
    if what == "end":
        return _lost_tail(rng)
    if rng.random() < 0.25:
        return {"what": what, "how": rng.choice(IN_PLACE_SHAPES), "live": True}
    return {"what": what, "how": rng.choice(list(SHAPES)), "clean": rng.random() < 0.15}


def _lost_tail(rng: random.Random) -> dict[str, Any]:
    options = {"what": rng.choice(("end", "end", "journal")), "how": rng.choice(_TAIL_SHAPES)}
    return options | {"with_synced": rng.random() < 0.2, "clean": rng.random() < 0.15}


def random_rot(rng: random.Random, at_ms: int, target: str, **options: Any) -> Fault:
    """Return a "rot" fault that often makes its victim the only other holder of the latest writes."""
    options = {"lag_ms": rng.choice((0, 150, 400)), **random_damage(rng), **options}
    return Fault(at_ms=at_ms, kind="rot", target=target, last_ms=rng.choice((400, 900)), options=options)


def _rot(at_ms: int, target: str, last_ms: int = 700, **options: Any) -> Fault:
    return Fault(at_ms=at_ms, kind="rot", target=target, last_ms=last_ms, options=options)


def _any_damage(rng: random.Random, at_ms: int) -> list[Fault]:
    return [_rot(at_ms, rng.choice(("leader", "follower")), lag_ms=300, **random_damage(rng))]


def _tail(rng: random.Random, at_ms: int, **options: Any) -> list[Fault]:
    return [_rot(at_ms, rng.choice(("leader", "follower")), lag_ms=300, **_lost_tail(rng) | options)]


def _damage_while_catching_up(rng: random.Random, at_ms: int) -> list[Fault]:
    """The disk is damaged again after a log repair, while no replica can supply the lost entries."""
    target = random_replica(rng)
    lost_floor = {"what": "promise", "how": rng.choice(("remove", "remove", "blank", "bad_sector"))}
    again = rng.choice((lost_floor, lost_floor, random_damage(rng)))
    first = _rot(at_ms, target, 900, lag_ms=300, what="journal")
    return [first, _rot(at_ms + rng.randrange(400, 700), target, again=True, **again)]


def _revert_after_repair(rng: random.Random, at_ms: int) -> list[Fault]:
    target, how = random_replica(rng), rng.choice(("old_file", "old_block", "old_directory", "old_directory"))
    first = _rot(at_ms, target, what="journal")
    return [first, _rot(at_ms + 500, target, lag_ms=300, what="end", how=how, again=True)]


def _crash_while_healing(rng: random.Random, at_ms: int) -> list[Fault]:
    target, is_repair = random_replica(rng), rng.random() < 0.6
    moment = rng.choice(
        [*REPAIR_FAILPOINTS, "segment_rename", "journal_sync"] if is_repair else [*REJOIN_FAILPOINTS]
    )
    options = {"moment": moment, "power": rng.random() < 0.7, "after": rng.random() < 0.5}
    what, how = (rng.choice(("journal", "snapshot")), "flip") if is_repair else ("end", "cut")
    return [
        _rot(at_ms, target, lag_ms=300, what=what, how=how),
        Fault(at_ms=at_ms + 301, kind="crash_at", target=target, last_ms=50, options=options),
    ]


def _damage_during_change(rng: random.Random, at_ms: int) -> list[Fault]:
    options = {"action": rng.choice(("add", "add", "replace"))}
    change = Fault(at_ms=at_ms, kind="members", target=rng.choice(("leader", "follower")), options=options)
    after_ms = rng.choice((3, 10, 30, 100, 200))
    return [change, random_rot(rng, at_ms, rng.choice(("leader", "follower", "r4")), lag_ms=after_ms)]


_ROUNDS: Final[tuple[Callable[[random.Random, int], list[Fault]], ...]] = (
    _any_damage,
    _tail,
    partial(_tail, how="cut", with_synced=False),
    partial(_tail, how="cut", with_synced=True),
    partial(_tail, what="end", how="blank", with_synced=False),
    _damage_while_catching_up,
    _revert_after_repair,
    _crash_while_healing,
    _damage_during_change,
)


def bad_disks(seed: int) -> Scenario:
    """One disk after another is damaged, mostly while it holds the only reachable copy of recent writes.

    Some clusters are grown from one replica, whose log then holds the only record of the other voters.
    """
    rng = seeded_rng(seed, "bad disks")
    replicas, start_ms = rng.choice((1, 3, 3, 3, 3, 5)), 700
    faults: list[Fault] = []
    if replicas == 1:
        add = Fault(at_ms=300, kind="members", target="leader", options={"action": "add"})
        faults = [
            add,
            replace(add, at_ms=rng.choice((320, 600))),
            _rot(1900, "r1", what="start", how="cut"),
        ]
        start_ms = 3300
    times = range(start_ms, 5000, ROUND_MS)
    faults += [fault for at_ms in times for fault in rng.choice(_ROUNDS)(rng, at_ms + rng.randrange(200))]
    heal_ms, think_ms = times[-1] + ROUND_MS, rng.choice((40, 80, 250))
    # Larger values fill several segments, and make batches span sectors.
    size = seeded_rng(seed, "bad disks values").choice((0, 500, 500))
    step = Step(kind="set", name="v1", think_ms=think_ms, size=size)
    return Scenario(
        seed=seed,
        settings=replace(
            QUICK,
            replicas=replicas,
            spares=3,
            segment_bytes=rng.choice((8192, 16_384)),
            snapshot_log_entries=rng.choice((100_000 if replicas == 1 else 15, 100_000, 100_000)),
            trailing_log_bytes=rng.choice((0, 4096)),
            scrub_every_ms=rng.choice((0, 700)),
        ),
        clients=(ClientPlan(ttl_ms=3000, threads=((step,) * (heal_ms // (think_ms + 30)),)),),
        faults=sort_faults(faults),
        heal_ms=heal_ms,
    )


def with_bad_disks(seed: int) -> Scenario | None:
    """Return the seed's `bad_disks` scenario, or None if it has none."""
    return bad_disks(seed) if seeded_rng(seed, "bad disks share", SALT).random() < SHARE else None
