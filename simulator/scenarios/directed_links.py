"""Directed scenarios for thin links (`faults/thin_links.py`). `directed.py` registers them.

Sizes are in election timeouts of transfer time, and the size thresholds are lowered to match.
"""

import random
from typing import Any, Final

from msgspec.structs import replace

from raftcoord.raft.partial_messages import PATIENCE_TIMEOUTS
from raftcoord.testing.world.scheduler import seeded_rng
from simulator.scenarios.directed_clients import QUICK, writer
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Settings, Step

BYTES_PER_S: Final = 20_000
TIMEOUT_MS: Final = QUICK.election_timeout_ms
TIMEOUT_BYTES: Final = BYTES_PER_S * TIMEOUT_MS // 1000  # take one election timeout
THIN_AT_MS: Final = 1000
RECONNECT_MS: Final = 4000  # from the end of a partition until a leader sends entries


def _settings(rng: random.Random, **more: Any) -> Settings:
    tuning = {"unreported_part_bytes": rng.choice((0, 100)), "replicated_retry_bytes": rng.choice((0, 1000))}
    return replace(QUICK, latency_ms=rng.choice((1, 5, 10)), tuning=tuning, **more)


def _thin(last_ms: int, **options: Any) -> Fault:
    options["bytes_per_s"] = BYTES_PER_S
    return Fault(at_ms=THIN_AT_MS, kind="thin_links", target="leader", last_ms=last_ms, options=options)


def _large_writer(timeouts: list[float], *, ttl_ms: int, pause_ms: int) -> ClientPlan:
    """Return a client that writes a value of each size once the links are thin."""
    steps = (
        Step(
            kind="set",
            name="v1",
            size=int(size * TIMEOUT_BYTES),
            think_ms=pause_ms if n else THIN_AT_MS + 200,
        )
        for n, size in enumerate(timeouts)
    )
    return ClientPlan(ttl_ms=ttl_ms, threads=(tuple(steps),))


def _reader(rng: random.Random, calls: int) -> ClientPlan:
    kinds = ["set", *rng.choices(("get", "set"), k=calls)]
    steps = (Step(kind=kind, name="v2", think_ms=100) for kind in kinds)
    return ClientPlan(ttl_ms=10_000, threads=(tuple(steps),))


def slow_writes(seed: int) -> Scenario:
    """Writes take several election timeouts. They come from one client, or from several at once."""
    rng = seeded_rng(seed, "concurrent writes")
    if rng.random() < 0.5:
        return concurrent_writes(seed, wait_s=rng.uniform(2.4, 3.9), writers=rng.randint(2, 6))
    return isolated_writes(seed)


def isolated_writes(seed: int) -> Scenario:
    """Slow writes with pauses between them cause no election, even if retried."""
    rng = seeded_rng(seed, "slow writes")
    sizes = [rng.uniform(1.5, PATIENCE_TIMEOUTS - 3) for _ in range(3)]
    # With the shorter TTL, the client reconnects after a second without a response.
    large = _large_writer(sizes, ttl_ms=rng.choice((3000, 10_000)), pause_ms=600)
    return Scenario(
        seed=seed,
        settings=_settings(rng, replicas=rng.choice((3, 5))),
        clients=(large, _reader(rng, 25)),
        faults=(_thin(5000, keeps_leader=True),),
        heal_ms=THIN_AT_MS + 5000,
    )


def concurrent_writes(seed: int, *, wait_s: float, writers: int) -> Scenario:
    """Several clients keep the link busy, so that each write waits for `wait_s`, beside idle lock holders.

    The timeouts are the defaults, because a client's connect timeouts do not scale with its TTL.
    """
    rng, last_ms = seeded_rng(seed, "idle holders"), 20_000
    hold = Step(kind="lock", name="", hold_ms=THIN_AT_MS + last_ms, is_patient=True)
    holders = [(replace(hold, name=f"l{n}"),) for n in (1, 2, 3)]
    write = Step(kind="set", name="v1", size=int(wait_s / writers * BYTES_PER_S), is_patient=True)
    rest = [write] * int(last_ms / 1000 / wait_s)
    firsts = [replace(write, think_ms=THIN_AT_MS + rng.randrange(100, 3400)) for _ in range(writers)]
    settings = _settings(rng, replicas=rng.choice((3, 5)), election_timeout_ms=400, heartbeat_ms=75)
    threads = (*holders, *((first, *rest) for first in firsts))
    # These reads fill the window of read rounds, which keepalives share.
    reads = [(Step(kind="get", name="v2", think_ms=20 + n, is_patient=True),) * 20 for n in range(4)]
    # A follower learns of a commit only after the writes that were sent meanwhile, and one more.
    keeps_leader = wait_s + wait_s / writers < 3.5
    return Scenario(
        seed=seed,
        settings=replace(settings, segment_bytes=1 << 20),
        clients=tuple(ClientPlan(ttl_ms=10_000, threads=each) for each in (*zip(threads), tuple(reads))),
        faults=(_thin(last_ms, keeps_leader=keeps_leader, keeps_sessions=True),),
        heal_ms=THIN_AT_MS + last_ms,
    )


def throttled_leaders(seed: int) -> Scenario:
    """A write would take three times as long as followers wait, so they must replace the leader."""
    rng = seeded_rng(seed, "throttled leaders")
    large = _large_writer([3 * PATIENCE_TIMEOUTS], ttl_ms=10_000, pause_ms=0)
    return Scenario(
        seed=seed,
        settings=_settings(rng, replicas=rng.choice((3, 5))),
        clients=(large, _reader(rng, 20)),
        faults=(_thin(4000, stall_ms_max=2 * PATIENCE_TIMEOUTS * TIMEOUT_MS),),
        heal_ms=THIN_AT_MS + 4000,
    )


def slow_snapshots(seed: int) -> Scenario:
    """The quorum needs a follower whose snapshot is slow: one chunk takes almost as long as it waits."""
    rng = seeded_rng(seed, "slow snapshots")
    chunk_bytes = int(rng.uniform(6, PATIENCE_TIMEOUTS - 1) * TIMEOUT_BYTES)
    settings = _settings(rng, snapshot_log_entries=8, trailing_log_bytes=0, snapshot_chunk_bytes=chunk_bytes)
    # More chunks than fit in the window, because those already sent survive the end of a term.
    window, chunks = rng.choice((1, 2)), 6
    value = Step(kind="set", name="large", size=chunks * chunk_bytes - TIMEOUT_BYTES, think_ms=400)
    options = {"shape": "isolate", "reset": True}
    behind = Fault(at_ms=350, kind="partition", target="follower", last_ms=THIN_AT_MS - 350, options=options)
    # The follower must reconnect first, and the leader may resend one window while it installs the snapshot.
    stall_ms = RECONNECT_MS + 1000 * (chunks + window) * chunk_bytes // BYTES_PER_S
    return Scenario(
        seed=seed,
        settings=replace(settings, tuning=settings.tuning | {"snapshot_chunks_in_flight": window}),
        clients=(ClientPlan(ttl_ms=10_000, threads=((value,),)), writer(40, 20)),
        faults=(behind, _thin(stall_ms + 500, alone=True, stall_ms_max=stall_ms)),
        heal_ms=THIN_AT_MS + stall_ms + 500,
    )


LINK_SCENARIOS: Final = {
    "slow_writes": slow_writes,
    "throttled_leaders": throttled_leaders,
    "slow_snapshots": slow_snapshots,
}
