"""Scenario generation from a seed.

Each seed disables many kinds of calls and faults ("swarm testing", Groce et al., ISSTA 2012). A run with a
few features explores their corner cases more deeply than a run with a little of everything.
"""

import errno
import random
from collections.abc import Callable
from typing import Any, Final

import msgspec

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.faults.nemesis import ALL_MOMENTS
from simulator.faults.tokens import with_tokens
from simulator.scenarios.directed import DIRECTED, directed
from simulator.scenarios.directed_clients import with_one_theme
from simulator.scenarios.disks import bad_disks, random_damage, with_bad_disks
from simulator.scenarios.membership import (
    with_lost_directories,
    with_member_changes,
    with_rollbacks,
    with_second_cluster,
)
from simulator.scenarios.rare_cases import with_corruptions, with_rare_cases, with_upgrade
from simulator.scenarios.scenario import Fault, Scenario, Settings, sort_faults
from simulator.workload import busy_readers, mixed_clients

DEPOSED_SHARE: Final = 0.25  # share of the seeds with several replicas
SLOW_ELECTIONS_SHARE: Final = 0.1
LAGGARDS_SHARE: Final = 0.15
SYNCHRONOUS_SHARE: Final = 0.25
RECOVERED_SHARE: Final = 0.15
DEPLOYED_SHARE: Final = 0.08
ZONES_SHARE: Final = 0.4  # share of the mixed scenarios
COMBINED_SHARE: Final = 0.06  # also of the mixed scenarios
COMBINED_SALT: Final = 31  # chosen like `disks.SALT`
SLOW_NETWORK_MS: Final = 25
COMMANDS_PER_ROUND: Final = frozenset({"batch_bytes", "batch_commands", "batches_in_flight"})
TUNING: Final[dict[str, tuple[int, ...]]] = {
    "batches_in_flight": (2, 5, 5),
    "batch_commands": (1, 3),
    "append_bytes": (1, 300, 3000),
    "append_window": (1, 2),
    "journal_batch_bytes": (1, 100, 500),
    "snapshot_slice_bytes": (1, 100, 1000),
    "snapshot_write_bytes": (100, 1000),
    "snapshot_yield_bytes": (1, 300),
    "snapshot_chunks_in_flight": (1, 2),
    "client_requests_in_flight": (1, 2),
    "client_confirmations_listed": (1, 3),
}


def generate(seed: int) -> Scenario:
    """Return the scenario for a seed."""
    base = _with_synchronous_clients(
        directed(seed) or with_one_theme(seed) or with_bad_disks(seed) or generate_mixed(seed)
    )
    if seeded_rng(seed, "deployment share").random() < DEPLOYED_SHARE:
        settings = msgspec.structs.replace(base.settings, has_deployment=True)
        base = msgspec.structs.replace(base, settings=settings)
    return _with_recovery(base) if seeded_rng(seed, "recovery share").random() < RECOVERED_SHARE else base


def _with_recovery(base: Scenario) -> Scenario:
    """Append a disaster recovery simulation to a scenario."""
    settings = msgspec.structs.replace(base.settings, has_recovery=True)
    return msgspec.structs.replace(base, settings=settings)


def generate_recovery(seed: int) -> Scenario:
    """Return a scenario that consists only of the disaster recovery simulation."""
    return _with_recovery(Scenario(seed=seed, settings=Settings(), clients=(), faults=(), heal_ms=0))


def generate_deployment(seed: int) -> Scenario:
    """Return a scenario that consists only of the deployment simulation."""
    return Scenario(seed=seed, settings=Settings(has_deployment=True), clients=(), faults=(), heal_ms=0)


def _with_synchronous_clients(base: Scenario) -> Scenario:
    """Switch some clients to the synchronous API in a share of the scenarios."""
    rng = seeded_rng(base.seed, "synchronous clients")
    if rng.random() >= SYNCHRONOUS_SHARE:
        return base
    clients = (msgspec.structs.replace(plan, is_synchronous=rng.random() < 0.7) for plan in base.clients)
    return msgspec.structs.replace(base, clients=tuple(clients))


def generate_mixed(seed: int) -> Scenario:
    """Return a scenario with a random mix of calls and faults."""
    if seeded_rng(seed, "combined share", COMBINED_SALT).random() < COMBINED_SHARE:
        return generate_combined(seed)
    changing = with_second_cluster(with_member_changes(_with_steady_members(seed)))
    return with_tokens(with_lost_directories(with_rollbacks(changing)))


def generate_tokens(seed: int) -> Scenario:
    """Return a mixed scenario that has token faults."""
    return with_tokens(_with_steady_members(seed), always=True)


def generate_changes(seed: int) -> Scenario:
    """Return a mixed scenario that is forced to have membership or data directory faults."""
    base = _with_steady_members(seed)
    if seed % 13 == 12 and base.settings.replicas > 1:
        return with_lost_directories(base, always=True)
    if seed % 5 == 4:
        return with_second_cluster(base, always=True)
    if (seed % 3 == 1 or seed % 7 == 0) and base.settings.replicas > 1:
        return with_rollbacks(base, always=True)
    return with_member_changes(base, always=True)


def generate_combined(seed: int) -> Scenario:
    """Return a mixed scenario that combines the faults that are otherwise each in a small share of seeds."""
    rng, scenario = seeded_rng(seed, "combined"), _with_steady_members(seed)
    for add in (with_upgrade, with_corruptions):
        scenario = add(scenario) if rng.random() < 0.6 else scenario
    for force in (with_member_changes, with_rollbacks, with_lost_directories, with_tokens):
        scenario = force(scenario, always=True) if rng.random() < 0.6 else scenario
    return scenario


PROFILES: Final[dict[str, Callable[[int], Scenario]]] = {
    "all": generate,
    "changes": generate_changes,
    "tokens": generate_tokens,
    "bad_disks": bad_disks,
    "combined": generate_combined,
    "recoveries": generate_recovery,
    "deployments": generate_deployment,
    **DIRECTED,
}


def _with_steady_members(seed: int) -> Scenario:
    rng = seeded_rng(seed, "scenario")
    settings = msgspec.structs.replace(
        _settings(rng), has_zones=seeded_rng(seed, "zones").random() < ZONES_SHARE
    )
    heal_ms = rng.randrange(2500, 7000)
    profile = rng.random() if settings.replicas > 1 else 1.0
    if profile < DEPOSED_SHARE:
        clients = busy_readers(rng, heal_ms)
        faults = _depositions(rng, settings, heal_ms)
        if rng.random() < 0.4:  # slow clocks delay noticing the loss of leadership
            rates = tuple(round(rng.uniform(0.5, 1.5), 3) for _ in range(settings.replicas))
            settings = msgspec.structs.replace(settings, replica_rates=rates, fair_clocks=False)
        if rng.random() < 0.7:  # let an isolated leader append a long uncommitted tail
            tuning = settings.tuning | {"batches_in_flight": 8, "batch_commands": 1}
            settings = msgspec.structs.replace(settings, tuning=tuning)
    elif profile < DEPOSED_SHARE + SLOW_ELECTIONS_SHARE:
        settings = msgspec.structs.replace(
            settings,
            replicas=5,
            replica_rates=(settings.replica_rates * 2)[:5],
            latency_ms=rng.choice((8.0, 25.0, 40.0)),
            election_timeout_ms=max(settings.election_timeout_ms, 300),
        )
        clients = mixed_clients(rng, heal_ms, settings)
        faults = _slow_elections(rng, settings, heal_ms)
    elif profile < DEPOSED_SHARE + SLOW_ELECTIONS_SHARE + LAGGARDS_SHARE:
        settings = msgspec.structs.replace(
            settings,
            snapshot_log_entries=rng.choice((3, 8)),
            trailing_log_bytes=0,
            snapshot_chunk_bytes=rng.choice((50, 300)),
            tuning=settings.tuning | {"batches_in_flight": rng.choice((1, 8)), "batch_commands": 1},
        )
        clients = mixed_clients(rng, heal_ms, settings)
        faults = _laggards(rng, settings, heal_ms)
    else:
        clients = mixed_clients(rng, heal_ms, settings)
        faults = _faults(rng, settings, len(clients), heal_ms)
    if any(fault.kind == "jump_clock" and not fault.target.startswith("c") for fault in faults):
        settings = msgspec.structs.replace(settings, fair_clocks=False)
    scenario = with_rare_cases(
        Scenario(seed=seed, settings=settings, clients=clients, faults=faults, heal_ms=heal_ms)
    )
    if settings.latency_ms < SLOW_NETWORK_MS:
        return scenario
    # Model limit: with one command per round trip, a slow network could not serve all clients in time.
    tuning = {
        name: value for name, value in scenario.settings.tuning.items() if name not in COMMANDS_PER_ROUND
    }
    return msgspec.structs.replace(
        scenario, settings=msgspec.structs.replace(scenario.settings, tuning=tuning)
    )


def _settings(rng: random.Random) -> Settings:
    replicas = rng.choice((1, 3, 3, 3, 3, 3, 5, 5))
    election_timeout_ms = rng.choice((100, 150, 200, 300, 400, 600, 600))
    compacts = rng.random() < 0.75
    fair = rng.random() < 0.8
    low, high = (0.9, 1.0) if fair else (0.7, 1.3)
    return Settings(
        replicas=replicas,
        election_timeout_ms=election_timeout_ms,
        heartbeat_ms=max(election_timeout_ms // rng.choice((4, 5, 6)), 10),
        segment_bytes=rng.choice((8192, 8192, 12_288, 16_384, 65_536)),
        snapshot_log_entries=rng.choice((3, 8, 20, 60, 200)) if compacts else 1_000_000,
        snapshot_log_bytes=rng.choice((500, 4000, 1 << 20)) if compacts else 1 << 40,
        trailing_log_bytes=rng.choice((0, 0, 200, 2000, 20_000)),
        snapshot_chunk_bytes=rng.choice((50, 300, 2000, 100_000)),
        latency_ms=rng.choice((0.05, 0.2, 0.2, 1.0, 3.0, 8.0)),
        bytes_per_s=rng.choice((50_000, 1_000_000, 50_000_000, 50_000_000)),
        sync_ms=rng.choice((0.05, 0.3, 0.3, 1.0, 5.0)),
        replica_rates=tuple(round(rng.uniform(low, high), 3) for _ in range(replicas)),
        fair_clocks=fair,
        tuning={name: rng.choice(values) for name, values in TUNING.items() if rng.random() < 0.3},
    )


def _depositions(rng: random.Random, settings: Settings, heal_ms: int) -> tuple[Fault, ...]:
    """Return faults that repeatedly depose a leader without its knowledge, while it keeps some clients.

    A stale read needs three things at once: a deposed leader that still considers itself the leader, a client
    that still asks it, and another client that has written through the new leader.
    """
    faults: list[Fault] = []
    at_ms = rng.randrange(200, 600)
    while at_ms < heal_ms:
        kind = rng.choice(("partition", "partition", "partition", "partition", "pause", "lure"))
        last_ms = round(rng.choice((1.1, 1.3, 1.6, 2.5, 4)) * settings.election_timeout_ms)
        options: dict[str, Any] = {"shape": rng.choice(("isolate", "deaf", "mute")), "clients": "some"}
        options |= {"reset": rng.random() < 0.5}
        if kind == "pause":
            last_ms, options = rng.choice((600, 1200, 2000)), {"clients": "some"}
        if kind == "lure":
            last_ms, options = rng.choice((1000, 1500, 2500)), _lure(rng, settings, 0)[1]
        faults.append(Fault(at_ms=at_ms, kind=kind, target="leader", last_ms=last_ms, options=options))
        at_ms += last_ms + rng.randrange(100, 800)
    return tuple(faults)


def _slow_elections(rng: random.Random, settings: Settings, heal_ms: int) -> tuple[Fault, ...]:
    """Return faults that cause split votes, and delay some votes by about an election timeout."""
    faults: list[Fault] = []
    at_ms = rng.randrange(200, 600)
    while at_ms < heal_ms:
        last_ms = round(rng.choice((2, 4, 6)) * settings.election_timeout_ms)
        factor = rng.choice((2, 4, 8))
        slow = rng.sample(range(1, settings.replicas + 1), rng.choice((1, 1, 2)))
        faults += [
            Fault(
                at_ms=at_ms,
                kind="slow_links",
                target=f"r{number}",
                last_ms=last_ms,
                options={"factor": factor},
            )
            for number in slow
        ]
        for _ in range(rng.choice((1, 2, 4))):
            at_ms += rng.randrange(1, last_ms // 2)
            voter_dies = Fault(
                at_ms=at_ms,
                kind="crash_at",
                target="anyone",
                last_ms=rng.choice((10, 50)),
                options={"moment": f"send:{rng.choice(('pre_vote_reply', 'request_vote', 'response_vote'))}"},
            )
            options: dict[str, Any] = {"shape": "isolate", "reset": True, "clients": "all"}
            kind = rng.choice(("partition", "crash", "reset", "transfer"))
            leader_goes = Fault(
                at_ms=at_ms,
                kind=kind,
                target="leader",
                last_ms=rng.choice((30, settings.election_timeout_ms)),
                options=options if kind == "partition" else {},
            )
            faults += [voter_dies, leader_goes]
        at_ms += last_ms + rng.randrange(50, 400)
    return tuple(fault for fault in faults if fault.at_ms < heal_ms)


def _laggards(rng: random.Random, settings: Settings, heal_ms: int) -> tuple[Fault, ...]:
    """Return faults that make replicas fall behind the compacted log, and crash them as they catch up."""
    faults: list[Fault] = []
    at_ms = rng.randrange(200, 600)
    while at_ms < heal_ms:
        last_ms = round(rng.choice((0.8, 1.5, 3)) * settings.election_timeout_ms)
        options: dict[str, Any] = {"shape": rng.choice(("isolate", "isolate", "deaf"))}
        options |= {"reset": rng.random() < 0.5, "clients": "some"}
        target = rng.choice(("follower", "leader"))
        faults.append(Fault(at_ms=at_ms, kind="partition", target=target, last_ms=last_ms, options=options))
        faults += [
            Fault(
                at_ms=at_ms + last_ms + rng.randrange(10, 600),
                kind="stall",
                target="follower",
                last_ms=rng.choice((10, 40, 150)),
                options={"reset": True},
            )
            for _ in range(rng.choice((0, 2, 6)))
        ]
        if rng.random() < 0.7:
            options = {"moment": rng.choice(_INSTALL_MOMENTS), "power": rng.random() < 0.7, "nth": 1}
            options |= {"after": rng.random() < 0.6}
            faults.append(
                Fault(
                    at_ms=at_ms + 1, kind="crash_at", target="anyone", last_ms=last_ms // 2, options=options
                )
            )
        at_ms += last_ms + rng.randrange(100, 600)
    in_time = (fault for fault in faults if fault.at_ms < heal_ms)
    return sort_faults(in_time)


# Random faults.


def _faults(rng: random.Random, settings: Settings, clients: int, heal_ms: int) -> tuple[Fault, ...]:
    kinds = [kind for kind in FAULT_WEIGHTS if rng.random() < 0.5]
    if settings.replicas == 1:
        kinds = [kind for kind in kinds if kind not in _NEEDS_PEERS]
    if not kinds or rng.random() < 0.04:
        return ()
    weights = [FAULT_WEIGHTS[kind] for kind in kinds]
    faults = []
    for _ in range(rng.choice((3, 8, 15, 25, 40))):
        kind = rng.choices(kinds, weights)[0]
        target, options = _MAKERS.get(kind, _plain)(rng, settings, clients)
        faults.append(
            Fault(
                at_ms=rng.randrange(50, heal_ms),
                kind=kind,
                target=target,
                last_ms=_last_ms(rng, kind, settings),
                options=options,
            )
        )
    return sort_faults(faults)


FAULT_WEIGHTS: Final[dict[str, int]] = {
    "crash": 5,
    "crash_many": 3,
    "crash_at": 8,
    "stop": 2,
    "pause": 3,
    "partition": 9,
    "lure": 2,
    "stall": 2,
    "slow_links": 1,
    "reset": 3,
    "slow_disk": 2,
    "fail_disk": 2,
    "fill_disk": 1,
    "rot": 2,
    "jump_clock": 1,
    "transfer": 2,
    "snapshot": 2,
    "cut_client": 2,
    "fade_client": 2,
    "kill_client": 3,
    "pause_client": 2,
}
_INSTALL_MOMENTS: Final = (
    "install_write",
    "install_sync",
    "install_rename",
    "snapshot_name_sync",
    "segment_remove",
)
_RARE_MOMENTS: Final = frozenset(
    {"identity_rename", "segment_rename", "send:pre_vote", "send:pre_vote_reply"}
)
_COMMON_MOMENTS: Final = frozenset(
    {"journal_write", "journal_sync", "send:append_entries", "send:next_node_idx"}
    | {"send:request_vote", "send:response_vote"}
)
_MOMENT_WEIGHTS: Final = [
    1 if moment in _RARE_MOMENTS else 6 if moment in _COMMON_MOMENTS else 3 for moment in ALL_MOMENTS
]
_NEEDS_PEERS: Final = frozenset({"partition", "lure", "stall", "transfer"})
_SHAPES: Final = ("isolate", "isolate", "halves", "bridge", "ring", "deaf", "mute")
_TARGETS: Final = ("leader", "leader", "follower", "any")

Maker = Callable[[random.Random, Settings, int], tuple[str, dict[str, Any]]]


def _last_ms(rng: random.Random, kind: str, settings: Settings) -> int:
    """Choose a fault's duration, usually relative to the election timeout, which decides its effect."""
    if kind == "jump_clock":
        return rng.choice((50, 500, 2000))
    if kind in ("cut_client", "fade_client"):
        return rng.choice((100, 700, 2000, 4000))  # long enough to expire a session
    return round(rng.choice((0.2, 0.8, 1.5, 2.5, 4, 8)) * settings.election_timeout_ms)


def _target(rng: random.Random, settings: Settings) -> str:
    target = rng.choice(_TARGETS)
    return f"r{rng.randint(1, settings.replicas)}" if target == "any" else target


def _plain(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    return _target(rng, settings), {}


def _crash(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    return _target(rng, settings), {"power": rng.random() < 0.5}


def _crash_many(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    return rng.choice(("minority", "majority", "all", "all")), {"power": rng.random() < 0.6}


def _crash_at(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    moment = rng.choices(ALL_MOMENTS, _MOMENT_WEIGHTS)[0]
    nth = rng.choice((1, 1, 2, 5))
    target = rng.choice(("anyone", "anyone", "anyone", _target(rng, settings)))
    options = {"moment": moment, "nth": nth, "power": rng.random() < 0.5}
    twice = moment in ("journal_write", "journal_sync") and rng.random() < 0.5
    return target, options | {"after": rng.random() < 0.35, "twice": twice}


def _partition(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    options = {
        "shape": rng.choice(_SHAPES),
        "reset": rng.random() < 0.4,
        "clients": rng.choice(("none", "some", "some", "all")),
    }
    return _target(rng, settings), options


def _lure(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    return "leader", {"cut_ms": rng.choice((700, 2500, 4000)), "after_ms": rng.choice((1, 5, 20))}


def _slow_links(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    return _target(rng, settings), {"factor": rng.choice((5, 30, 200))}


def _slow_disk(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    return _target(rng, settings), {"factor": rng.choice((10, 100, 1000))}


def _fail_disk(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    moments = [moment for moment in ALL_MOMENTS if not moment.startswith("send:")]
    options: dict[str, Any] = {
        "moment": rng.choice([*moments, "journal_sync", "journal_sync", "journal_sync"]),
        "nth": rng.choice((1, 2, 6)),
        "errno": rng.choice((errno.EIO, errno.ENOSPC, errno.EROFS)),
    }
    if rng.random() < 0.6:
        options["then_power_ms"] = rng.choice((0, 1, 3, 10))
    return _target(rng, settings), options


def _fill_disk(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    target, left_bytes = _target(rng, settings), rng.choice((0, 100, 5000, 20_000))
    return target, {"left_bytes": left_bytes, "copy_on_write": left_bytes == 0}


def _rot(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    return _target(rng, settings), random_damage(rng) | {"lag_ms": rng.choice((0, 300))}


def _client(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    return f"c{rng.randint(1, clients)}", {}


def _fading_client(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    return f"c{rng.randint(1, clients)}", {"factor": rng.choice((20, 100, 500))}


def _any_clock(rng: random.Random, settings: Settings, clients: int) -> tuple[str, dict[str, Any]]:
    if rng.random() < 0.7:
        return _client(rng, settings, clients)
    return f"r{rng.randint(1, settings.replicas)}", {}


_MAKERS: Final[dict[str, Maker]] = {
    "crash": _crash,
    "crash_many": _crash_many,
    "crash_at": _crash_at,
    "partition": _partition,
    "lure": _lure,
    "slow_links": _slow_links,
    "slow_disk": _slow_disk,
    "fail_disk": _fail_disk,
    "fill_disk": _fill_disk,
    "rot": _rot,
    "jump_clock": _any_clock,
    "cut_client": _client,
    "fade_client": _fading_client,
    "kill_client": _client,
    "pause_client": _client,
}
