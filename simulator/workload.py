"""Workload generation: chooses the calls that a seed's clients make.

About half of all calls come from the basic themes, and every seed enables some of those calls. Each seed also
enables a few other themes, with nearly all of their calls. The calls are defined in `kinds/`.

Invariants:
  1. Each theme and call is enabled by its own random stream, so adding one changes few of the seeds that do
     not enable it.
"""

import random
from typing import Final, TypeAlias

import msgspec

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.kind import Call, Theme
from simulator.kinds import CALLS, THEMES
from simulator.kinds.topic import CATCH_UP_MAX
from simulator.kinds.variable import EXPIRING_VARIABLES, VARIABLES
from simulator.scenarios.scenario import ClientPlan, Settings, Step

THEME_SHARE: Final = 0.35  # share of seeds that enable each non-basic theme

_Choice: TypeAlias = "tuple[Call, tuple[str, ...]]"  # a call and its object names


def mixed_clients(rng: random.Random, heal_ms: int, settings: Settings) -> tuple[ClientPlan, ...]:
    """Return clients that make a random mix of the calls that this seed enables."""
    # Sessions survive only if their TTL exceeds a few commits and the transfer time of a value.
    is_far = settings.latency_ms > 10
    choices = _choices(rng)
    pace_ms = rng.choice((3, 20, 60, 150))
    size = rng.choice((0, 0, 0, 0, 0, 1500, 6000)) if settings.bytes_per_s >= 1_000_000 and not is_far else 0
    return tuple(
        ClientPlan(
            ttl_ms=rng.choice((3000,) if is_far else (500, 800, 1500, 3000)),
            timeout_ms=rng.choice((1000, 4000, 20_000)),
            threads=tuple(
                mixed_thread(rng, choices, pace_ms, heal_ms, size=size)
                for _ in range(rng.choice((1, 1, 2, 3)))
            ),
        )
        for _ in range(rng.choice((1, 2, 3, 3, 4, 5)))
    )


def _choices(rng: random.Random) -> list[_Choice]:
    """Choose the enabled calls and their object names. Themes with equal `names` get the same subset."""
    salt = rng.getrandbits(32)

    def is_chosen(label: str, share: float) -> bool:
        return seeded_rng(salt, label).random() < share

    chosen: list[tuple[Theme, Call]] = []
    for theme in THEMES:
        if theme.is_basic or is_chosen(f"theme {theme.name}", THEME_SHARE):
            shares = {call: 0.6 if theme.is_basic else 0.4 if call.closes else 0.9 for call in theme.calls}
            chosen += [(theme, call) for call, share in shares.items() if is_chosen(call.name, share)]
    chosen = chosen or [(THEMES[0], call) for call in THEMES[0].calls]
    names: dict[tuple[str, ...], tuple[str, ...]] = {}
    for theme, _ in chosen:
        if theme.names not in names:
            names[theme.names] = _names(rng, theme)
    return [(call, names[theme.names]) for theme, call in chosen]


def _names(rng: random.Random, theme: Theme) -> tuple[str, ...]:
    names = theme.names
    chosen = names[: rng.choice((1, 1, 2))] if rng.random() < 0.5 else (rng.choice(names),)
    return names[: rng.choice((1, 2, 3))] if theme.overlaps else chosen


def mixed_thread(
    rng: random.Random,
    choices: list[_Choice],
    pace_ms: int,
    heal_ms: int,
    steps_max: int = 60,
    size: int = 0,
) -> tuple[Step, ...]:
    weights = [call.weight for call, _ in choices]
    steps: list[Step] = []
    at_ms = 0
    while at_ms < heal_ms and len(steps) < steps_max:
        call, names = rng.choices(choices, weights)[0]
        think_ms = round(rng.expovariate(1 / pace_ms))
        at_ms += think_ms + 5
        steps.append(_step(rng, call, rng.choice(names), think_ms, size))
    return tuple(steps)


def _step(rng: random.Random, call: Call, name: str, think_ms: int, size: int) -> Step:
    timeout_ms: int | None = None
    cancel_ms: int | None = None
    if call.waits:
        timeout_ms = rng.choice((0, 1, 5, 20, 100, 300, 1000, 3000))
        if call.is_cancellable and rng.random() < 0.05:
            timeout_ms, cancel_ms = None, rng.choice((5, 50, 500, 2000))
    if call.is_cancellable and cancel_ms is None and rng.random() < 0.04:
        cancel_ms = rng.choice((1, 3, 10, 100))
    return Step(
        kind=call.name,
        name=name,
        think_ms=think_ms,
        timeout_ms=timeout_ms,
        cancel_ms=cancel_ms,
        cancel_at_answer=call.is_cancellable and rng.random() < 0.04,
        count=rng.choice((1, 2, 3)),
        size=rng.randrange(size) if size else 0,
        hold_ms=rng.choice(call.hold_ms) if call.hold_ms else 0,
    )


def busy_readers(rng: random.Random, heal_ms: int) -> tuple[ClientPlan, ...]:
    """Return clients that continuously write and read one object."""
    salt = rng.getrandbits(32)
    theme = min(
        THEMES, key=lambda theme: seeded_rng(salt, theme.name).expovariate(2 if theme.is_basic else 1)
    )

    def thread(calls: tuple[str, ...]) -> tuple[Step, ...]:
        choices = [(CALLS[call], theme.names[:1]) for call in calls]
        return mixed_thread(rng, choices, rng.choice((2, 10, 30)), heal_ms, steps_max=80)

    # A write blocks indefinitely on a deposed leader, so the reads need their own thread.
    return tuple(
        ClientPlan(
            ttl_ms=rng.choice((500, 3000, 3000)),
            timeout_ms=4000,
            threads=(thread(theme.changes), thread(theme.reads)),
        )
        for _ in range(rng.choice((2, 3, 4)))
    )


def watching_client(rng: random.Random, heal_ms: int) -> ClientPlan:
    """Return a client that watches a variable while it repeatedly sets and deletes it.

    A bug in deletion wakeups shows only if a call is waiting, which is rare in the mixed workload.
    """
    name = rng.choice(VARIABLES)
    at_ms = 0
    changes: list[Step] = []
    while at_ms < heal_ms and len(changes) < 60:
        think_ms = rng.choice((20, 60, 150))
        at_ms += think_ms + 5
        changes.append(_step(rng, CALLS[("set", "delete")[len(changes) % 2]], name, think_ms, 0))
    watches = [_step(rng, CALLS[("get", "watch")[number % 2]], name, 0, 0) for number in range(60)]
    return ClientPlan(ttl_ms=3000, timeout_ms=4000, threads=(tuple(changes), tuple(watches)))


def holding_client(heal_ms: int, *, ttl_ms: int, hold_ms: int = 800) -> ClientPlan:
    """Return a client that holds a lease almost constantly, so every session expiry costs it a lease."""
    held = Step(kind="semaphore", name="s3", think_ms=10, timeout_ms=500, hold_ms=hold_ms)
    return ClientPlan(ttl_ms=ttl_ms, timeout_ms=4000, threads=((held,) * (heal_ms // 500),))


def idle_clients(rng: random.Random, heal_ms: int) -> tuple[ClientPlan, ...]:
    """Return a client that sets variables with TTLs of seconds, and sometimes a client that watches them."""
    names = EXPIRING_VARIABLES

    def set_steps(name: str) -> tuple[Step, ...]:
        ttls_ms = [rng.randrange(1500, 7000) for _ in range(3)]
        return tuple(
            Step(
                kind="set_for_a_while", name=name, hold_ms=ms, think_ms=before + rng.choice((-200, 500, 2500))
            )
            for before, ms in zip([300, *ttls_ms], ttls_ms, strict=False)
        )

    watches = tuple(Step(kind="watch_mortal", name=names[0], timeout_ms=heal_ms) for _ in range(6))
    return (
        ClientPlan(ttl_ms=3000, threads=tuple(map(set_steps, names[: rng.choice((1, 2))]))),
        *(ClientPlan(ttl_ms=3000, threads=(watches,)) for _ in range(rng.choice((0, 1)))),
    )


def largest_request_bytes(step: Step) -> int:
    """Return an upper bound on the size of a step's requests."""
    values = CATCH_UP_MAX if step.kind == "publish_in_step" else step.count
    return 300 + values * (step.size + 50)


def with_unbounded_waits(clients: tuple[ClientPlan, ...], rng: random.Random) -> tuple[ClientPlan, ...]:
    """Return `clients` with the timeout removed from about half of their cancellable waits.

    Timeouts can hide a lost response, because a client asks for the outcome of a call that times out.
    """

    def waiting(step: Step) -> Step:
        if not (CALLS[step.kind].is_cancellable and step.timeout_ms) or rng.random() < 0.5:
            return step
        return msgspec.structs.replace(step, timeout_ms=None, cancel_ms=None, is_patient=True)

    return tuple(
        msgspec.structs.replace(
            plan, ttl_ms=3000, threads=tuple(tuple(map(waiting, steps)) for steps in plan.threads)
        )
        for plan in clients
    )
