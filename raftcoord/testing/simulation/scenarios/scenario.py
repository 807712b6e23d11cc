"""What happens in a run, as plain data: settings, the work of the clients, and the faults.

A scenario and its seed decide a run completely. It can be stored as JSON, cut down and played again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import msgspec

OPS_PORT: Final = 7402


class Settings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The cluster and its hosts. Rates are of a host's clock, 1 being the world's.

    `store_bytes_max` is 0 for a store without a limit. `fair_clocks` says that no replica's clock is faster
    than a client's: then a client knows that a lock is lost no later than the replicas hand it on.
    `snapshot_write_ms` is what each write to a snapshot takes; the replica works on meanwhile. `tuning` gives
    constants of production code other values: `knobs.py`. `spares` are machines without a replica, which may
    join. `has_http` is whether replicas answer over HTTP, at `OPS_PORT`. `of_first_release` is how many
    replicas begin with release 0.1.0. `has_recovery` is whether a cluster of its own is lost afterwards, and
    recovered: `testing/simulation/faults/disaster_recovery.py`. If it `has_zones`, `latency_ms` is the distance between them: `world.py`.
    """

    replicas: int = 3
    spares: int = 0
    of_first_release: int = 0
    election_timeout_ms: int = 300
    heartbeat_ms: int = 60
    segment_bytes: int = 16 * 1024
    snapshot_log_entries: int = 100_000
    snapshot_log_bytes: int = 1 << 30
    trailing_log_bytes: int = 4096
    snapshot_chunk_bytes: int = 1024
    latency_ms: float = 0.3
    has_zones: bool = False
    bytes_per_s: int = 50_000_000
    sync_ms: float = 0.3
    verify_every_ms: int = 0
    scrub_every_ms: int = 0
    store_bytes_max: int = 0
    snapshot_write_ms: int = 0
    replica_rates: tuple[float, ...] = ()
    fair_clocks: bool = True
    has_http: bool = False
    has_recovery: bool = False
    tuning: dict[str, int] = {}


class Step(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One call of a client.

    Attributes:
        kind: a key of `kinds.CALLS`.
        think_ms: pause before it.
        timeout_ms: of the call; None waits for ever.
        cancel_ms: the caller gives up after so long.
        cancel_at_answer: the caller is cancelled after its answer arrived and before it could look at it.
        is_patient: the caller waits until it is answered, or until long after all faults.
        count: items of a batch, the number that is added, how many locks, levels or messages.
        size: characters of a value, at least.
        hold_ms: how long a lock is held, an item is worked on, or a variable lives.
    """

    kind: str
    name: str
    think_ms: int = 0
    timeout_ms: int | None = None
    cancel_ms: int | None = None
    cancel_at_answer: bool = False
    is_patient: bool = False
    count: int = 1
    size: int = 0
    hold_ms: int = 0


class ClientPlan(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A client: `threads` of calls that run side by side over its one session, perhaps with a token.

    The token of a guest permits only to read.
    Calls of a synchronous one are made on real threads: `programs.py`.
    """

    ttl_ms: int = 2000
    timeout_ms: int = 10_000
    rate: float = 1.0
    threads: tuple[tuple[Step, ...], ...] = ()
    has_token: bool = False
    is_guest: bool = False
    reads_from_followers: bool = False
    is_synchronous: bool = False


class Fault(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Something that goes wrong.

    Attributes:
        kind: a key of `nemesis.FAULTS`.
        target: a host ("r1", "c2"), "leader", "follower", or what the kind says.
        last_ms: how long until it is over, where that makes sense.
        options: what else the kind takes.
    """

    at_ms: int
    kind: str
    target: str = ""
    last_ms: int = 0
    options: dict[str, Any] = {}


def sort_faults(faults: Iterable[Fault]) -> tuple[Fault, ...]:
    """Return faults as a scenario has them: by the time at which they begin."""
    return tuple(sorted(faults, key=lambda fault: fault.at_ms))


class Scenario(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One run. All faults end at `heal_ms`; then everything must come to its end within bounds."""

    seed: int
    settings: Settings
    clients: tuple[ClientPlan, ...]
    faults: tuple[Fault, ...] = ()
    heal_ms: int = 5000

    def summary(self) -> str:
        """Say in one line what is in it."""
        calls = sum(len(thread) for plan in self.clients for thread in plan.threads)
        return (
            f"seed {self.seed}: {self.settings.replicas} replicas, {len(self.clients)} clients, "
            f"{calls} calls, {len(self.faults)} faults in {self.heal_ms / 1000:.1f} s"
        )


def encode(scenario: Scenario) -> bytes:
    """Return a scenario as JSON."""
    return msgspec.json.format(msgspec.json.encode(scenario))


def decode(data: bytes | str) -> Scenario:
    """Return the scenario in a JSON text. Raises ValueError when it is none."""
    return msgspec.json.decode(data, type=Scenario)
