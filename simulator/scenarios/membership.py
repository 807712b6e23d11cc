"""Adds membership changes and data directory faults to a share of the scenarios.

Each addition has its own random stream, as in `rare_cases.py`. `always=True` ignores the share.
"""

import random
from typing import Any, Final

import msgspec

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.faults.split_brain import REACHED_MS
from simulator.scenarios.disks import random_rot
from simulator.scenarios.scenario import Fault, Scenario, sort_faults

SHARE: Final = 0.12  # share of all seeds
SPARES: Final = 4
DAMAGE_SHARE: Final = 0.35  # share of the seeds with membership changes
ROLLBACKS_SHARE: Final = 0.08  # share of the seeds with several replicas
SECOND_CLUSTER_SHARE: Final = 0.02  # share of all seeds; replaces all other faults
TWINS_SHARE: Final = 0.01  # also replaces all other faults
LOST_DIRECTORIES_SHARE: Final = 0.05  # share of the seeds with at least three replicas
OLDER_COPIES_SHARE: Final = 0.4  # share of the seeds with lost directories
_ACTIONS: Final = {"add": 4, "remove": 3, "replace": 3, "lose_disk": 3, "move_all": 1, "crash_half_way": 4}


def with_member_changes(base: Scenario, *, always: bool = False) -> Scenario:
    """Add membership changes and spare hosts, if the seed selects them."""
    rng = seeded_rng(base.seed, "members")
    if rng.random() >= SHARE and not always:
        return base
    faults = [_fault(rng, base) for _ in range(rng.choice((2, 4, 7)))]
    if (disks := seeded_rng(base.seed, "damage during changes")).random() < DAMAGE_SHARE:
        times = [fault.at_ms + disks.choice((5, 30, 100, 400)) for fault in faults]
        faults += [
            random_rot(disks, at_ms, disks.choice(("leader", "follower")))
            for at_ms in times
            if at_ms < base.heal_ms
        ]
    return msgspec.structs.replace(
        base,
        settings=msgspec.structs.replace(base.settings, spares=SPARES),
        faults=sort_faults((*base.faults, *faults)),
    )


def _fault(rng: random.Random, base: Scenario) -> Fault:
    action = rng.choices(list(_ACTIONS), list(_ACTIONS.values()))[0]
    options: dict[str, Any] = {"action": action}
    if action == "add" and rng.random() < 0.25:
        options["learner"] = True
    if action == "crash_half_way":
        options["nth"] = rng.choice((1, 1, 2, 3, 4, 5, 7, 8))  # the third change promotes a new member
    return Fault(
        at_ms=rng.randrange(300, base.heal_ms),
        kind="members",
        target=rng.choice(("leader", "follower", "follower")),
        last_ms=round(rng.choice((0.5, 2, 6)) * base.settings.election_timeout_ms),
        options=options,
    )


def with_second_cluster(base: Scenario, *, always: bool = False) -> Scenario:
    """Make a replica that bootstrapped alone lose its data directory, if the seed selects that.

    All other faults are dropped, because the other members must be able to object.
    """
    rng = seeded_rng(base.seed, "second clusters")
    if rng.random() >= SECOND_CLUSTER_SHARE and not always:
        return base
    others, last_ms = rng.choice(("running", "unreachable", "down")), rng.choice((4000, 5000))
    add = Fault(at_ms=300, kind="members", target="leader", options={"action": "add"})
    again = Fault(at_ms=3500, kind="begin_again", target="r1", last_ms=last_ms, options={"others": others})
    return msgspec.structs.replace(
        base,
        settings=msgspec.structs.replace(
            base.settings, replicas=1, spares=SPARES, replica_rates=base.settings.replica_rates[:1]
        ),
        faults=(add, msgspec.structs.replace(add, at_ms=1000), again),
        heal_ms=again.at_ms + 2 * last_ms + REACHED_MS + 1000,
    )


def with_rollbacks(base: Scenario, *, always: bool = False) -> Scenario:
    """Add data directory rollbacks or a twin replica, if the seed selects them."""
    rng = seeded_rng(base.seed, "folders")
    share, replicas = rng.random(), base.settings.replicas
    if replicas == 1:
        return base
    if share < TWINS_SHARE or (always and base.seed % 7 == 0):
        twin = Fault(at_ms=rng.randrange(500, 1500), kind="twin", target="follower", last_ms=4000)
        return msgspec.structs.replace(base, faults=(twin,))
    if share >= TWINS_SHARE + ROLLBACKS_SHARE and not always:
        return base
    faults = [
        Fault(
            at_ms=rng.randrange(300, max(301, base.heal_ms - 2000)),
            kind="older_folder",
            target=rng.choice(("leader", "follower", f"r{rng.randint(1, replicas)}")),
            last_ms=rng.choice((700, 1500, 3000)),
        )
        for _ in range(rng.choice((1, 2, 4)))
    ]
    return msgspec.structs.replace(base, faults=sort_faults((*base.faults, *faults)))


def with_lost_directories(base: Scenario, *, always: bool = False) -> Scenario:
    """Add data directory losses from which replicas heal automatically, if the seed selects them."""
    rng, settings = seeded_rng(base.seed, "lost folders"), base.settings
    has_twin = any(fault.kind == "twin" for fault in base.faults)  # manual: only while the original responds
    if (rng.random() >= LOST_DIRECTORIES_SHARE and not always) or settings.replicas < 3 or has_twin:
        return base
    faults = []
    for at_ms in sorted(rng.sample(range(600, base.heal_ms), rng.choice((1, 1, 2)))):
        options = {"action": "lose_folder", "again_ms": rng.choice((0, 0, 300, 1000, 1500, 2000))}
        target, last_ms = rng.choice(("leader", "follower")), rng.choice((50, 500))
        faults.append(Fault(at_ms=at_ms, kind="members", target=target, last_ms=last_ms, options=options))
        if rng.random() < 0.5:
            options = {"action": "crash_half_way", "nth": rng.choice((1, 2, 3, 4, 5, 7))}
            faults.append(Fault(at_ms=at_ms, kind="members", target="leader", last_ms=600, options=options))
    older = seeded_rng(base.seed, "older copies that heal")
    if older.random() < OLDER_COPIES_SHARE:
        at_ms, last_ms = older.randrange(600, base.heal_ms), older.choice((300, 700, 1500))
        options = {"heals": True}
        faults.append(
            Fault(at_ms=at_ms, kind="older_folder", target="follower", last_ms=last_ms, options=options)
        )
    return msgspec.structs.replace(
        base,
        settings=msgspec.structs.replace(settings, spares=settings.spares or 1),
        faults=sort_faults((*base.faults, *faults)),
    )
