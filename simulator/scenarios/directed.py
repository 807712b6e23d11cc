"""Directed scenarios: each repeatedly provokes one corner case that random faults rarely reach.

Each has a small workload and one pattern of faults with tuned timing, which the seed varies slightly.
"""

import random
from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.faults.failpoints import REJOIN_FAILPOINTS
from simulator.scenarios.directed_cache import cached_reads
from simulator.scenarios.directed_clients import (
    QUICK,
    broken_calls,
    cancelled_tasks,
    clamped_session_ttls,
    dns_failures,
    elections,
    ended_sessions,
    idle_times,
    large_session_cleanups,
    late_grants,
    late_read_index_replies,
    one_theme,
    outages,
    quiet_callers,
    random_replica,
    read_only_clients,
    recipes,
    simultaneous_session_expiries,
    unread_responses,
    writer,
)
from simulator.scenarios.directed_fenced import bystanders, fencing_rules, paused_holders
from simulator.scenarios.directed_links import LINK_SCENARIOS
from simulator.scenarios.directed_pipelines import busy_pipelines
from simulator.scenarios.directed_pushes import pushed_topics
from simulator.scenarios.directed_queues import QUEUE_SCENARIOS
from simulator.scenarios.directed_quota import (
    lost_internal_entries,
    prefix_quotas,
    reserve_writes,
    unused_objects,
)
from simulator.scenarios.directed_readers import READER_SCENARIOS
from simulator.scenarios.directed_startup import (
    broken_handshakes,
    faults_during_bootstrap,
    idle_connection_floods,
    interrupted_session_cleanups,
    leadership_round_trips,
    malformed_floods,
)
from simulator.scenarios.directed_threads import (
    commands,
    dask_programs,
    interrupted_threads,
    isolated_leaders,
    program_blocks,
)
from simulator.scenarios.directed_time import punctual
from simulator.scenarios.scenario import (
    ClientPlan,
    Fault,
    Scenario,
    Settings,
    Step,
    sort_faults,
)
from simulator.workload import holding_client

SHARE: Final = 0.2  # share of all seeds
SALT: Final = 7641  # changing it changes which seeds are directed
# The default weight is 1. Other scenarios rarely cover what these do.
WEIGHTS: Final = {
    "job_controls": 10,
    "crowds": 10,
    "prefetching": 5,
    "queue_groups": 10,
    "workers": 5,
    "fencing_rules": 5,
}
WINDOW: Final = 1000  # appends that a leader may have in flight


def split_votes(seed: int) -> Scenario:
    """Candidates campaign simultaneously, and one voter's replies arrive a term late."""
    rng = seeded_rng(seed, "collisions")
    faults: list[Fault] = []
    for at_ms in range(400, 2500, 650):
        factor, far = rng.choice((5, 6, 7)), f"r{rng.randint(1, 5)}"
        slow = Fault(at_ms=at_ms - 20, kind="slow_links", target=far, last_ms=550, options={"factor": factor})
        faults += [slow, Fault(at_ms=at_ms, kind="crash", target="leader", last_ms=400)]
    return Scenario(
        seed=seed,
        settings=Settings(replicas=5, latency_ms=25),
        clients=(writer(40, 50),),
        faults=tuple(faults),
        heal_ms=2500,
    )


def lost_append_replies(seed: int) -> Scenario:
    """Append replies are lost, so followers have stored and committed far more than the leader knows."""
    rng = seeded_rng(seed, "lost answers")
    stalls = [
        Fault(
            at_ms=at_ms,
            kind="stall",
            target="follower",
            last_ms=rng.randrange(100, 250),
            options={"reset": True, "other": "leader"},
        )
        for at_ms in range(300, 1500, 350)
    ]
    return Scenario(
        seed=seed,
        settings=Settings(
            latency_ms=1,
            election_timeout_ms=400,
            snapshot_log_entries=12,
            trailing_log_bytes=0,
            tuning={"append_window": WINDOW, "batch_commands": 1},
        ),
        clients=(writer(60, 15), writer(60, 15)),
        faults=tuple(stalls),
        heal_ms=1500,
    )


def long_tails(seed: int) -> Scenario:
    """A leader is isolated with one client, and appends an uncommitted tail longer than the new leader's.

    Either a snapshot replaces the tail, or the old leader's messages arrive late.
    """
    rng = seeded_rng(seed, "long tails")
    gets_snapshot = seed % 2 == 1
    cuts = [
        Fault(
            at_ms=at_ms,
            kind="partition",
            target="leader",
            last_ms=rng.randrange(450, 650),
            options={"keeps": "c1", "reset": gets_snapshot},
        )
        for at_ms in (400, 1300)
    ]
    return Scenario(
        seed=seed,
        settings=Settings(
            latency_ms=1,
            election_timeout_ms=200,
            heartbeat_ms=40,
            snapshot_log_entries=3 if gets_snapshot else 1_000_000,
            trailing_log_bytes=0,
            tuning={"batch_commands": 1, "batches_in_flight": 100},
        ),
        clients=(writer(8, 150, threads=20), writer(40, 50)),
        faults=tuple(cuts),
        heal_ms=2200,
    )


def partial_membership_changes(seed: int) -> Scenario:
    """A leader crashes when only some replicas have the entry that promotes a new voter."""
    rng = seeded_rng(seed, "half joined")
    faults: list[Fault] = []
    for at_ms in (rng.randrange(350, 450), rng.randrange(1300, 1500)):
        nth = rng.choice((5, 6, 7, 8))  # the third change promotes the new member
        add = Fault(at_ms=at_ms, kind="members", target="leader", options={"action": "add"})
        crash = {"action": "crash_half_way", "nth": nth}
        faults += [add, Fault(at_ms=at_ms, kind="members", target="leader", last_ms=600, options=crash)]
    return Scenario(
        seed=seed,
        settings=Settings(spares=4, latency_ms=1, election_timeout_ms=200, heartbeat_ms=40),
        clients=(writer(40, 60),),
        faults=tuple(faults),
        heal_ms=3000,
    )


def corruptions(seed: int) -> Scenario:
    """A bit flip or a lost tail hits the only running replica that has the newest entries.

    One follower is partitioned, the leader crashes, and the other follower's disk is corrupted. Acknowledged
    writes survive only if the corrupt replica respects its vote floor.
    """
    kinds = ("end", "end", "batch", "batch", "journal", "small", "starts")
    return _corruption_scenario(seed, seeded_rng(seed, "damages"), kinds)


def bad_sectors(seed: int) -> Scenario:
    """Like `corruptions`, but with sectors whose reads fail."""
    kinds = ("batch", "batch", "journal", "snapshot")
    base = _corruption_scenario(seed, seeded_rng(seed, "bad sectors"), kinds, is_read_error=True)
    # With large values, a sector can hold only batches after the synced mark.
    steps = (Step(kind="set", name="v1", think_ms=80, size=600),) * 45
    return replace(base, clients=(ClientPlan(ttl_ms=3000, threads=(steps,)),))


def _damage(what: str) -> dict[str, Any]:
    return {"what": what, "how": "cut" if what == "end" else "flip"}


def _corruption_scenario(
    seed: int, rng: random.Random, kinds: tuple[str, ...], *, is_read_error: bool = False
) -> Scenario:
    faults: list[Fault] = []
    for at_ms in range(600, 4000, 1100):
        late, corrupted = rng.sample(("r1", "r2", "r3"), 2)
        what = rng.choice(kinds)
        rot = _damage(what) | {"live": what == "small" and rng.random() < 0.5}
        rot |= {"how": "bad_sector"} if is_read_error else {}
        cut = {"shape": "isolate", "reset": rng.random() < 0.5}
        faults += [
            Fault(at_ms=at_ms - 50, kind="snapshot", target=corrupted),
            Fault(at_ms=at_ms, kind="partition", target=late, last_ms=rng.randrange(250, 450), options=cut),
            Fault(at_ms=at_ms + 230, kind="rot", target=corrupted, last_ms=900, options=rot),
            Fault(at_ms=at_ms + 231, kind="crash", target="leader", last_ms=rng.choice((50, 400, 700))),
        ]
    return Scenario(
        seed=seed,
        settings=Settings(latency_ms=1, election_timeout_ms=150, heartbeat_ms=30, scrub_every_ms=300),
        clients=(writer(15, 300),),
        faults=tuple(faults),
        heal_ms=4500,
    )


def corrupt_headers(seed: int) -> Scenario:
    """Like `corruptions`, but in the header of a journal segment."""
    return _corruption_scenario(seed, seeded_rng(seed, "damaged headers"), ("header",))


def corrupt_followers(seed: int) -> Scenario:
    """Followers' disks are corrupted while the leader stays up and must resend the lost entries."""
    rng = seeded_rng(seed, "damaged followers")
    kinds = ("end", "batch", "journal", "header")
    return Scenario(
        seed=seed,
        settings=QUICK,
        clients=(writer(60, 40),),
        faults=tuple(
            Fault(at_ms=at_ms, kind="rot", target="follower", last_ms=400, options=_damage(rng.choice(kinds)))
            for at_ms in range(600, 3000, 800)
        ),
        heal_ms=3300,
    )


def corrupt_twice(seed: int) -> Scenario:
    """Like `corruptions`, but the disk is corrupted again before the replica has caught up.

    The leader is down and cannot help. The replica must still respect the vote floor of its first log.
    """
    rng = seeded_rng(seed, "damaged twice")
    faults: list[Fault] = []
    for at_ms in range(600, 6000, 1800):
        late, corrupted = rng.sample(("r1", "r2", "r3"), 2)
        rot = _damage(rng.choice(("end", "journal", "journal"))) | {"again": True}
        faults += [
            Fault(at_ms=at_ms, kind="partition", target=late, last_ms=700, options={"shape": "isolate"}),
            Fault(at_ms=at_ms + 230, kind="rot", target=corrupted, last_ms=1500, options=rot),
            Fault(at_ms=at_ms + 231, kind="crash", target="leader", last_ms=1200),
            Fault(at_ms=at_ms + rng.choice((450, 550, 650)), kind="rot", target=corrupted, options=rot),
        ]
    return Scenario(
        seed=seed,
        settings=QUICK,
        clients=(writer(30, 150),),
        faults=tuple(faults),
        heal_ms=6500,
    )


def lost_votes(seed: int) -> Scenario:
    """A replica votes, the winner crashes at its first append, and the stored vote is corrupted.

    The old leader returns, unaware of that term, and requests a vote in the same term.
    """
    rng = seeded_rng(seed, "lost votes")
    faults: list[Fault] = []
    for at_ms in range(500, 4000, 1200):
        first = {"moment": "send:append_entries", "power": True}
        damaged_ms = at_ms + rng.randrange(80, 160)
        faults += [
            Fault(at_ms=at_ms, kind="crash", target="leader", last_ms=250),
            Fault(at_ms=at_ms + 3, kind="crash_at", target="anyone", last_ms=800, options=first),
            Fault(
                at_ms=damaged_ms,
                kind="rot",
                target=random_replica(rng),
                last_ms=700,
                options={"what": "batch"},
            ),
        ]
    return Scenario(
        seed=seed,
        settings=Settings(latency_ms=1, election_timeout_ms=150, heartbeat_ms=30, segment_bytes=8192),
        clients=(writer(60, 20, threads=2),),
        faults=tuple(faults),
        heal_ms=4000,
    )


def failed_syncs(seed: int) -> Scenario:
    """An fsync fails, and the batch stays readable from the page cache until a power loss."""
    rng = seeded_rng(seed, "failed syncs")
    faults: list[Fault] = []
    for at_ms in range(400, 3400, 600):
        options = {
            "moment": "journal_sync",
            "nth": rng.choice((1, 2)),
            "then_power_ms": rng.choice((250, 700)),
        }
        target = rng.choice(("leader", "follower"))
        faults.append(Fault(at_ms=at_ms, kind="fail_disk", target=target, last_ms=100, options=options))
    # Large values keep the next batch from syncing the same page.
    steps = tuple(Step(kind="set", name=f"v{number % 3}", think_ms=20, size=6000) for number in range(60))
    return Scenario(
        seed=seed,
        settings=QUICK,
        clients=(ClientPlan(ttl_ms=3000, threads=(steps, steps)),),
        faults=tuple(faults),
        heal_ms=3800,
    )


def power_cuts(seed: int) -> Scenario:
    """All replicas lose power in the middle of a write, and then one disk is corrupted.

    No replica may wait for entries that were never durable, or mistake corruption for a torn write.
    """
    rng = seeded_rng(seed, "power cuts")
    replicas = rng.choice((1, 3))
    faults: list[Fault] = []
    for at_ms in range(500, 2600, 700):
        for name in ("r1", "r2", "r3")[:replicas]:
            cut = {"moment": "journal_sync", "power": True}
            faults.append(Fault(at_ms=at_ms, kind="crash_at", target=name, last_ms=50, options=cut))
        if rng.random() < 0.5:
            options = {"what": rng.choice(("batch", "journal", "snapshot", "small"))}
            corrupted = f"r{rng.randint(1, replicas)}"
            faults.append(Fault(at_ms=at_ms + 30, kind="rot", target=corrupted, last_ms=500, options=options))
    return Scenario(
        seed=seed,
        settings=Settings(replicas=replicas, latency_ms=1, election_timeout_ms=150, heartbeat_ms=30),
        clients=(writer(60, 10), writer(60, 10)),
        faults=tuple(faults),
        heal_ms=2700,
    )


def membership_churn(seed: int) -> Scenario:
    """The membership changes while existing members are partitioned, crash or pause."""
    rng = seeded_rng(seed, "moving house")
    faults: list[Fault] = []
    for at_ms in range(400, 3400, 750):
        action = rng.choice(("add", "replace", "replace", "remove", "lose_disk", "lose_folder"))
        options: dict[str, Any] = {"action": action}
        faults.append(
            Fault(at_ms=at_ms, kind="members", target=random_replica(rng), last_ms=100, options=options)
        )
        for _ in range(rng.choice((1, 2))):
            kind, last_ms = rng.choice(("partition", "crash", "pause")), rng.choice((100, 300, 600))
            options = {"power": rng.random() < 0.7} if kind == "crash" else {}
            delay_ms = rng.choice((1, 10, 50, 200))
            faults.append(
                Fault(
                    at_ms=at_ms + delay_ms,
                    kind=kind,
                    target=random_replica(rng),
                    last_ms=last_ms,
                    options=options,
                )
            )
    return Scenario(
        seed=seed,
        settings=Settings(
            spares=4,
            latency_ms=1,
            election_timeout_ms=150,
            heartbeat_ms=30,
            snapshot_log_entries=rng.choice((5, 1_000_000)),
        ),
        clients=(writer(60, 50),),
        faults=sort_faults(faults),
        heal_ms=3500,
    )


def paused_during_power_loss(seed: int) -> Scenario:
    """One replica is paused while the others lose power, and resumes after they have moved on."""
    rng = seeded_rng(seed, "late sleepers")
    faults: list[Fault] = []
    for at_ms in range(400, 3000, 900):
        sleeper = random_replica(rng)
        faults.append(Fault(at_ms=at_ms, kind="pause", target=sleeper, last_ms=rng.choice((200, 400, 700))))
        for name in ("r1", "r2", "r3"):
            if name != sleeper:
                options, delay_ms = {"power": True}, rng.choice((1, 20, 200))
                down_ms = rng.choice((20, 200))
                faults.append(
                    Fault(at_ms=at_ms + delay_ms, kind="crash", target=name, last_ms=down_ms, options=options)
                )
    return Scenario(
        seed=seed,
        settings=QUICK,
        clients=(writer(60, 20), writer(60, 20)),
        faults=sort_faults(faults),
        heal_ms=3200,
    )


def hidden_rollbacks(seed: int) -> Scenario:
    """A rolled-back replica reaches only one peer, which missed its later boot.

    Two of the five replicas are down, so that peer must learn the boot id from the remaining replica.
    """
    target = f"r{seeded_rng(seed, 'hidden lives').randint(1, 4)}"
    return Scenario(
        seed=seed,
        settings=Settings(replicas=5, latency_ms=1, election_timeout_ms=150, heartbeat_ms=30),
        clients=(writer(40, 120),),
        faults=(Fault(at_ms=500, kind="older_folder", target=target, last_ms=2500, options={"hides": True}),),
        heal_ms=5600,
    )


def removed_tokens(seed: int) -> Scenario:
    """Tokens are rotated, then removed while the old secret is still valid, amid leader changes."""
    rng = seeded_rng(seed, "removed tokens")
    faults = [Fault(at_ms=1, kind="token", options={"action": "begin"})]
    for at_ms in range(400, 2400, 330):
        name = rng.choice(("c1", "c2"))
        keep_ms = rng.choice((15, 400))
        after_ms = rng.choice((5, 15))
        faults += [
            Fault(at_ms=at_ms, kind="token", target=name, last_ms=keep_ms, options={"action": "rotate"}),
            Fault(at_ms=at_ms + after_ms, kind="token", target=name, options={"action": "remove"}),
            Fault(at_ms=at_ms + 150, kind="transfer", target="leader", options={"free": True}),
        ]
    return Scenario(
        seed=seed,
        settings=QUICK,
        clients=(replace(writer(60, 10, threads=2), has_token=True),) * 2,
        faults=tuple(faults),
        heal_ms=2600,
    )


REPEATED_FAULTS: Final[tuple[tuple[str, str, int, dict[str, Any]], ...]] = (
    ("pause", "leader", 400, {}),
    ("pause", "r1", 400, {}),
    ("fill_disk", "r1", 400, {"left_bytes": -10_000_000}),
    ("rot", "r1", 500, {"what": "snapshot", "live": True}),
    ("rot", "r1", 500, {"what": "batch", "live": True}),
    ("rot", "r1", 500, {"what": "small", "live": True}),
    ("reset", "r1", 0, {}),
    ("partition", "leader", 400, {"shape": "isolate"}),
    ("partition", "r1", 400, {"shape": "isolate", "reset": True}),
    ("transfer", "leader", 0, {"free": True}),
    ("slow_disk", "r1", 300, {"factor": 1000}),
    ("cut_client", "c1", 900, {}),
    ("pause_client", "c1", 900, {}),
    ("snapshot", "leader", 0, {}),
    ("backup", "leader", 0, {}),
)


def repeated_faults(seed: int) -> Scenario:
    """The same rare fault hits the same processes four times, with work in between and afterwards.

    State that a process fails to reset shows up on the second occurrence.
    """
    rng = seeded_rng(seed, "once more")
    return _repeat_fault(seed, rng, rng.choice(REPEATED_FAULTS))


def _repeat_fault(
    seed: int, rng: random.Random, repeated_fault: tuple[str, str, int, dict[str, Any]]
) -> Scenario:
    kind, target, last_ms, options = repeated_fault
    every_ms = last_ms + rng.choice((400, 700))
    start_ms = rng.randrange(300, 500)
    times = [start_ms + number * every_ms for number in range(4)]
    faults = [
        Fault(at_ms=at_ms, kind=kind, target=target, last_ms=last_ms, options=options) for at_ms in times
    ]
    snapshot_requests = [  # an operator requests a snapshot while the disk is full, and again afterwards
        Fault(at_ms=at_ms + after_ms, kind="snapshot", target="r1")
        for at_ms in times
        for after_ms in (last_ms // 2, every_ms - 20)
        if kind == "fill_disk"
    ]
    return Scenario(
        seed=seed,
        settings=Settings(
            latency_ms=1,
            election_timeout_ms=150,
            heartbeat_ms=30,
            scrub_every_ms=200,
            segment_bytes=8192,
            snapshot_log_entries=rng.choice((10, 40)),
            trailing_log_bytes=rng.choice((0, 2000)),
        ),
        clients=(
            # This client holds a lease to lose, and keeps using it for a while when partitioned.
            holding_client(times[-1] + every_ms, ttl_ms=800, hold_ms=1300),
            replace(writer(80, 40), ttl_ms=800),
        ),
        faults=sort_faults((*faults, *snapshot_requests)),
        heal_ms=times[-1] + every_ms,
    )


def full_disks(seed: int) -> Scenario:
    """One replica's disk repeatedly fills up while it needs space for snapshots and its journal."""
    return _repeat_fault(seed, seeded_rng(seed, "full disks"), REPEATED_FAULTS[2])


def probes(seed: int) -> Scenario:
    """Replicas get HTTP health probes while a disk is full, which a restart would not fix."""
    base = full_disks(seed)
    names = [f"{path} r{number}" for number in (1, 2, 3) for path in ("healthz", "readyz", "metrics")]
    steps = tuple(Step(kind="probe", name=name, think_ms=30) for name in names * 5)
    clients = (*base.clients, ClientPlan(threads=(steps,)))
    return replace(base, settings=replace(base.settings, has_http=True), clients=clients)


def silent_links(seed: int) -> Scenario:
    """Peer connections are repeatedly blackholed, without any error from the OS."""
    rng = seeded_rng(seed, "silent links")
    return Scenario(
        seed=seed,
        settings=Settings(latency_ms=1),
        clients=(writer(90, 200),),
        faults=tuple(
            Fault(at_ms=at_ms, kind="hush", target=rng.choice(("leader", "follower")))
            for at_ms in (rng.randrange(400, 900), rng.randrange(8000, 9000))
        ),
        heal_ms=17_000,
    )


def silent_leaders(seed: int) -> Scenario:
    """Leaders pause for almost a session TTL, so clients must find the next leader quickly.

    The second time, a follower pauses too. No new leader is reported, so only keepalives reveal the silence.
    """
    hold_ms = seeded_rng(seed, "silent leaders").choice((300, 2500))
    holder = (Step(kind="lock", name="l1", timeout_ms=9000, hold_ms=hold_ms, think_ms=100),) * 4
    return Scenario(
        seed=seed,
        settings=QUICK,
        clients=(ClientPlan(ttl_ms=3000, threads=(holder,)),) * 2 + (writer(60, 100),),
        faults=tuple(
            Fault(at_ms=at_ms, kind="pause", target=target, last_ms=2700)
            for at_ms, target in ((600, "leader"), (3790, "follower"), (3800, "leader"))
        ),
        heal_ms=6800,
    )


def late_backups(seed: int) -> Scenario:
    """A backup is requested while an older snapshot is being written and clients keep writing."""
    rng = seeded_rng(seed, "late backups")
    backups = tuple(Fault(at_ms=at_ms, kind="backup") for at_ms in range(rng.randrange(300, 500), 3000, 230))
    return Scenario(
        seed=seed,
        settings=Settings(
            latency_ms=1,
            snapshot_write_ms=rng.choice((20, 100)),
            snapshot_log_entries=10,
            tuning={"snapshot_slice_bytes": 200, "snapshot_write_bytes": 1},
        ),
        clients=(writer(150, 15), writer(150, 15)),
        faults=backups,
        heal_ms=3000,
    )


def interrupted_corruption_checks(seed: int) -> Scenario:
    """Replicas have to write snapshots during a slow corruption check."""
    rng = seeded_rng(seed, "cut comparisons")
    tuning = {"snapshot_slice_bytes": 1, "snapshot_slice_parts": 1, "snapshot_write_bytes": 1}
    steps = tuple(Step(kind="set", name=f"v{rng.randint(1, 12)}", think_ms=15) for _ in range(70))
    return Scenario(
        seed=seed,
        settings=Settings(latency_ms=1, verify_every_ms=60, snapshot_log_entries=10, tuning=tuning),
        clients=(ClientPlan(ttl_ms=3000, threads=(steps,)),) * 2,
        heal_ms=1200,
    )


def interrupted_healings(seed: int) -> Scenario:
    """A crash interrupts the healing of a rolled-back or wiped replica.

    Either that replica crashes, while archiving its data directory or installing its first snapshot, or the
    leader crashes, before or after the membership change commits.
    """
    rng = seeded_rng(seed, "cut healings")
    faults: list[Fault] = []
    for at_ms in (600, 2600):
        target, down_ms = random_replica(rng), rng.choice((50, 300))
        if rng.random() < 0.3:
            cut = {"action": "crash_half_way", "nth": rng.randint(1, 6)}
            kind = "members"
        else:
            cut = {"moment": rng.choice(_HEALING_STEPS), "power": True, "after": rng.random() < 0.5}
            kind = "crash_at"
        if rng.random() < 0.7:
            harm = Fault(
                at_ms=at_ms, kind="older_folder", target=target, last_ms=500, options={"heals": True}
            )
        else:
            lose = {"action": "lose_folder"}
            harm = Fault(at_ms=at_ms + 500, kind="members", target=target, last_ms=50, options=lose)
        faults += [harm, Fault(at_ms=at_ms + 490, kind=kind, target=target, last_ms=down_ms, options=cut)]
    return _with_snapshots(seed, faults, replicas=3)


_HEALING_STEPS: Final = (*REJOIN_FAILPOINTS, "identity_rename", "install_write", "install_rename")


def two_healings(seed: int) -> Scenario:
    """Two of five replicas lose their data directories at the same time, and both heal."""
    rng = seeded_rng(seed, "two healings")
    lose = {"action": "lose_folder", "two": True}
    faults = [
        Fault(
            at_ms=1200,
            kind="members",
            target=random_replica(rng),
            last_ms=rng.choice((20, 200)),
            options=lose,
        ),
        Fault(at_ms=rng.randrange(1300, 2500), kind="crash", target="leader", last_ms=rng.choice((50, 400))),
    ]
    return _with_snapshots(seed, faults, replicas=5)


def corrupt_snapshot_sources(seed: int) -> Scenario:
    """The leader's snapshot is corrupted on disk just before a new member needs it."""
    rng = seeded_rng(seed, "damaged sources")
    rot = {"what": "snapshot", "live": True}
    faults = [
        Fault(at_ms=650, kind="snapshot", target="leader"),
        Fault(at_ms=700, kind="rot", target="leader", options=rot),
        Fault(at_ms=rng.randrange(701, 720), kind="members", target="leader", options={"action": "add"}),
    ]
    return _with_snapshots(seed, faults, replicas=3, snapshot_log_entries=1_000_000)


def interrupted_snapshot_transfers(seed: int) -> Scenario:
    """A running follower needs a snapshot, and the transfer is interrupted repeatedly."""
    rng = seeded_rng(seed, "cut transfers")
    target = random_replica(rng)
    faults: list[Fault] = []
    for at_ms in range(400, 2600, 700):
        cut = {"shape": "isolate", "reset": True}
        faults.append(Fault(at_ms=at_ms, kind="partition", target=target, last_ms=250, options=cut))
        for _ in range(6):
            kind, who = rng.choice((("reset", target), ("reset", target), ("transfer", "leader")))
            faults.append(Fault(at_ms=at_ms + rng.randrange(255, 450), kind=kind, target=who))
    scenario = _with_snapshots(seed, faults, replicas=3)
    return replace(scenario, settings=replace(scenario.settings, snapshot_chunk_bytes=50))


def missed_changes(seed: int) -> Scenario:
    """A partitioned replica learns of a membership change from a snapshot, and must not forget it."""
    rng = seeded_rng(seed, "missed changes")
    target, options = random_replica(rng), {"action": rng.choice(("add", "replace"))}
    faults = [
        Fault(at_ms=450, kind="partition", target=target, last_ms=1100, options={"shape": "isolate"}),
        Fault(at_ms=rng.randrange(500, 600), kind="members", target="leader", options=options),
        Fault(at_ms=2900, kind="crash", target=target, last_ms=10),
        Fault(at_ms=2950, kind="crash", target="leader", last_ms=rng.choice((100, 400))),
    ]
    return _with_snapshots(seed, faults, replicas=3, snapshot_log_entries=22)


def _with_snapshots(
    seed: int, faults: list[Fault], *, replicas: int, snapshot_log_entries: int = 5
) -> Scenario:
    """Return a scenario that keeps no trailing log, so that new members need a snapshot."""
    return Scenario(
        seed=seed,
        settings=replace(
            QUICK,
            replicas=replicas,
            spares=1,
            snapshot_log_entries=snapshot_log_entries,
            trailing_log_bytes=0,
        ),
        clients=(writer(60, 50),),
        faults=sort_faults(faults),
        heal_ms=max(fault.at_ms for fault in faults) + 1500,
    )


DIRECTED: Final[dict[str, Callable[[int], Scenario]]] = {
    "collisions": split_votes,
    "lost_answers": lost_append_replies,
    "long_tails": long_tails,
    "half_joined": partial_membership_changes,
    "damages": corruptions,
    "bad_sectors": bad_sectors,
    "lost_votes": lost_votes,
    "failed_syncs": failed_syncs,
    "power_cuts": power_cuts,
    "moving_house": membership_churn,
    "late_sleepers": paused_during_power_loss,
    "once_more": repeated_faults,
    "lost_orders": lost_internal_entries,
    "silent_links": silent_links,
    "silent_leaders": silent_leaders,
    "broken_calls": broken_calls,
    "quiet_callers": quiet_callers,
    "late_backups": late_backups,
    "crowded_endings": large_session_cleanups,
    "recipes": recipes,
    "elections": elections,
    "outages": outages,
    "cut_healings": interrupted_healings,
    "two_healings": two_healings,
    "damaged_sources": corrupt_snapshot_sources,
    "cut_transfers": interrupted_snapshot_transfers,
    "missed_changes": missed_changes,
    "late_answers": late_read_index_replies,
    "ended_sessions": ended_sessions,
    "one_theme": one_theme,
    "full_disks": full_disks,
    "damaged_twice": corrupt_twice,
    "hidden_lives": hidden_rollbacks,
    "removed_tokens": removed_tokens,
    "damaged_headers": corrupt_headers,
    "damaged_followers": corrupt_followers,
    "cut_comparisons": interrupted_corruption_checks,
    "late_grants": late_grants,
    "common_endings": simultaneous_session_expiries,
    "idle_times": idle_times,
    "unread_answers": unread_responses,
    "cancelled_tasks": cancelled_tasks,
    "pushes": pushed_topics,
    "pipelines": busy_pipelines,
    "paused_holders": paused_holders,
    "fencing_rules": fencing_rules,
    "bystanders": bystanders,
    "cached_reads": cached_reads,
    "probes": probes,
    "restless_beginnings": faults_during_bootstrap,
    "handed_back": leadership_round_trips,
    "interrupted_endings": interrupted_session_cleanups,
    "silent_strangers": idle_connection_floods,
    "odd_strangers": malformed_floods,
    "cut_leaders": isolated_leaders,
    "program_blocks": program_blocks,
    "granted_lives": clamped_session_ttls,
    "lost_names": dns_failures,
    "interrupted_threads": interrupted_threads,
    "commands": commands,
    "dask_programs": dask_programs,
    "guests": read_only_clients,
    "punctual": punctual,
    "prefix_quotas": prefix_quotas,
    "unused_objects": unused_objects,
    "reserve_writes": reserve_writes,
    "broken_handshakes": broken_handshakes,
    **QUEUE_SCENARIOS,
    **LINK_SCENARIOS,
    **READER_SCENARIOS,
}


def directed(seed: int) -> Scenario | None:
    """Return the seed's directed scenario, or None if it has none."""
    if seeded_rng(seed, "directed", SALT).random() >= SHARE:
        return None
    # Rendezvous hashing: adding a scenario changes only the seeds that select it.
    name = min(DIRECTED, key=lambda name: seeded_rng(seed, "directed", name).random() / WEIGHTS.get(name, 1))
    return DIRECTED[name](seed)
