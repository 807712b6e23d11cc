"""The groups of trials. A group is one row of the sweep's table, and can run on its own."""

import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from msgspec import structs

from raftcoord.testing.world.violation import Violation
from tests.disk_faults.disk_sweep import old_releases
from tests.disk_faults.disk_sweep.cluster import WINDOW_S, Cluster, State, running
from tests.disk_faults.disk_sweep.directory import Files, identity_of, live_files
from tests.disk_faults.disk_sweep.faults import (
    NO_FAULT,
    Fault,
    all_faults,
    coarse_faults,
    corrupt_log,
    corrupt_snapshot,
    emptied_starts,
    lost_tail,
)
from tests.disk_faults.disk_sweep.judge import Judge, Outcome, Verdict
from tests.disk_faults.disk_sweep.states import STATES
from tests.support.manual_replica import WorstCase

_SEED: Final = 3
_SCRUB_EVERY_S: Final = 0.5
_Damage = Callable[[Files], Fault]


class Trial(NamedTuple):
    """A trial that has not run yet. Trials with `is_control` have no fault, and are in every sample."""

    name: str
    run: Callable[[Judge], Verdict]
    is_control: bool = False


def _trial(state: State, fault: Fault, when: str = "", must_keep: str | None = None) -> Trial:
    return Trial(f"{when}{fault}", lambda judge: judge.verdict(state, fault, must_keep=must_keep))


def _control(state: State) -> Trial:
    return _trial(state, NO_FAULT, must_keep=identity_of(state.files))._replace(is_control=True)


def at_rest(
    build: Callable[[], State], faults: Callable[..., Iterable[Fault]] = all_faults
) -> Iterator[Trial]:
    """Apply each fault while the cluster is stopped."""
    state = build()
    yield _control(state)
    for fault in faults(state.files, state.history):
        yield _trial(state, fault)


# Faults while the replica runs


def while_running(build: Callable[[], State]) -> Iterator[Trial]:
    """Apply each fault under a running victim, which goes on to acknowledge writes, and then stops."""
    state = build()
    for ending in ("power loss", "clean stop", "scrub"):
        with running(_scrubbed(state) if ending == "scrub" else state, _SEED) as cluster:
            _start_without_stale(cluster)
            faults = [NO_FAULT, *coarse_faults(cluster.victim.files, cluster.history[-2:])]
        for fault in faults:
            yield Trial(f"{fault}, then a {ending}", partial(_run_with_fault, state, fault, ending))


def _scrubbed(state: State) -> State:
    site = state.sites[state.victim]
    site = site._replace(config=structs.replace(site.config, scrub_every_s=_SCRUB_EVERY_S))
    return replace(state, sites={**state.sites, state.victim: site})


def _start_without_stale(cluster: Cluster) -> None:
    cluster.start(cluster.state.victim, *cluster.state.holders)
    cluster.settle()
    assert cluster.write(3)


def _run_with_fault(state: State, fault: Fault, ending: str, judge: Judge) -> Verdict:
    with running(_scrubbed(state) if ending == "scrub" else state, _SEED) as cluster:
        try:
            _start_without_stale(cluster)
            cluster.inject(fault)
            if ending == "scrub":
                cluster.run(2 * _SCRUB_EVERY_S)
            cluster.write(5, limit_s=WINDOW_S)  # stalls if the fault has stopped the victim
            if ending == "clean stop":
                cluster.stop(state.victim)
            else:
                cluster.run(WINDOW_S)
        except Violation as violation:
            return Verdict(Outcome.CRASH, str(violation))
        after = replace(cluster.save(WorstCase()), sites=state.sites)
    return judge.verdict(after, NO_FAULT, must_keep=identity_of(state.files) if fault is NO_FAULT else None)


# Crashes during healing


def _crash_states(state: State, damage: _Damage | None) -> Iterator[tuple[str, State]]:
    """Yield what a kill or a power loss leaves after each disk operation, until the victim has healed.

    Without damage, the victim starts, writes a snapshot, moves on to a new segment and stops cleanly.
    """
    found: dict[int, tuple[str, State]] = {}
    with running(state if damage is None else state.with_fault(damage(state.files)), _SEED) as cluster:
        disk = cluster.victim.disk.store
        on_done = disk.on_done

        def save(kind: str, path: str) -> None:
            on_done(kind, path)
            step = len(disk.operations)
            crashes = [("kill", None), ("total power loss", WorstCase()), ("power loss", random.Random(step))]
            for crash, rng in crashes:
                after = cluster.save(rng)
                when = f"{crash} after step {step} ({kind} {path})"
                found.setdefault(hash(tuple(after.files.items())), (when, after))

        disk.on_done = save
        cluster.start(state.victim, *state.holders)
        if not cluster.run_until(cluster.is_whole, 2):  # a rejoin needs a quorum without the victim
            cluster.start(*state.stale)
        cluster.settle()
        if damage is None:
            assert cluster.write(3, size=20_000)
            cluster.victim.request(lambda server: server._engine.snapshot())
        cluster.run(WINDOW_S)
        cluster.stop(state.victim)
    yield from found.values()


def _identity_to_keep(before: State, step: State, damage: _Damage | None) -> str | None:
    """A crash is no reason to rejoin: neither during a repair, nor once a rejoin has made a new identity."""
    old, new = identity_of(before.files), identity_of(step.files)
    if damage in (None, corrupt_log, corrupt_snapshot):
        return old
    return None if new == old else new


def crashes(build: Callable[[], State], damage: _Damage | None) -> Iterator[Trial]:
    """Crash at each step of a repair, a rejoin or ordinary work."""
    state = build()
    for when, step in _crash_states(state, damage):
        yield _trial(step, NO_FAULT, f"{when}, ", _identity_to_keep(state, step, damage))


def crashes_and_faults(build: Callable[[], State], damage: _Damage) -> Iterator[Trial]:
    """Crash at each step of a repair or a rejoin, and then apply each fault to the same disk."""
    state = build()
    yield from _further_faults(_crash_states(state, damage), (state.files,))


def _further_faults(steps: Iterable[tuple[str, State]], history: tuple[Files, ...]) -> Iterator[Trial]:
    """Steps that differ only in temporary files or in the archives count as one."""
    seen = set()
    for when, step in steps:
        effect = hash(tuple(each for each in live_files(step.files).items() if not each[0].endswith(".tmp")))
        if effect not in seen:
            seen.add(effect)
            for fault in coarse_faults(step.files, history):
                yield _trial(step, fault, f"{when}, then ")


def old_healing(release: str, damage: _Damage) -> Iterator[Trial]:
    """Take over at each step of a published release's repair or rejoin, with and without a further fault."""
    state = old_releases.idle(release)
    steps = [(f"step {at}", step) for at, step in enumerate(old_releases.healing_steps(release, damage))]
    for when, step in steps:
        trial = _trial(step, NO_FAULT, f"{when}, ", _identity_to_keep(state, step, damage))
        yield trial._replace(is_control=damage is corrupt_log)
    yield from _further_faults(steps, (state.files,))


def _groups() -> Iterator[tuple[str, Callable[[], Iterator[Trial]]]]:
    for name, build in STATES.items():
        yield f"at_rest/{name}", partial(at_rest, build)
    for name in ("snapshot_and_tail", "catching_up", "grown_first"):
        yield f"running/{name}", partial(while_running, STATES[name])
    for name, state, damage in (
        ("ordinary_work", "young", None),
        ("log_repair", "young", corrupt_log),
        ("snapshot_repair", "snapshot_and_tail", corrupt_snapshot),
        ("second_repair", "after_repair", corrupt_log),
        ("grown_repair", "grown_first", corrupt_log),
        ("rejoin", "young", lost_tail),
        ("second_rejoin", "after_rejoin", emptied_starts),
        ("grown_rejoin", "grown_first", lost_tail),
    ):
        yield f"crash/{name}", partial(crashes, STATES[state], damage)
        if damage is not None and not name.startswith("second"):
            yield f"crash_and_fault/{name}", partial(crashes_and_faults, STATES[state], damage)
    for release in old_releases.RELEASES:
        yield f"{release}/idle", partial(at_rest, partial(old_releases.idle, release))
        if release in old_releases.LATE_SYNCED:
            build = partial(old_releases.without_synced, release)
            yield f"{release}/without_synced", partial(at_rest, build, coarse_faults)
        if release != old_releases.FIRST_RELEASE:
            yield f"{release}/repair", partial(old_healing, release, corrupt_log)
            yield f"{release}/rejoin", partial(old_healing, release, emptied_starts)
        faults = all_faults if release == old_releases.FIRST_RELEASE else coarse_faults
        yield f"{release}/upgraded", partial(at_rest, partial(old_releases.upgraded, release), faults)


GROUPS: Final = dict(_groups())


def run_group(name: str, *, share: float = 1, seed: int = 0, only: str = "") -> Iterator[tuple[str, Verdict]]:
    """Run the trials of a group, and yield each one's name and verdict.

    Args:
        share, seed: run the controls and a random share of the other trials.
        only: run only the trials whose name contains this text.
    """
    judge, rng = Judge(), random.Random(f"{seed}/{name}")
    for trial in GROUPS[name]():
        if (rng.random() < share or trial.is_control) and only in trial.name:
            yield trial.name, trial.run(judge)
