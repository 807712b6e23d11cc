"""Measures a quiet application's latency while another keeps a thousand costly calls in flight, beside etcd.

In `python -m benchmarks.scenarios.noisy_neighbor`, the quiet application holds a lock, and starts a write or
a read every 10 ms, whether or not the previous call has returned. Each application has its own token, unless
`--no-tokens` is given. The command fails if raftcoord misses a target: no election, no lost lock, no turn
over 100 ms of CPU time on any replica, a p99 under 100 ms and below etcd's, and progress for both.
"""

import argparse
import asyncio
import contextlib
import sys
import tempfile
import time
import tomllib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.harness import report
from benchmarks.harness.figures import OWN, Figure, Series, percentile
from benchmarks.harness.noise import LOADS, PREFIX, PUSHES, noise
from benchmarks.scenarios.scale import TIMED_REPLICA, longest_step_ms
from benchmarks.systems.etcd import ETCD
from benchmarks.systems.raftcoord_replicas import MEMBERS, run_replicas
from benchmarks.systems.zones import in_zones
from raftcoord import Admin, aio
from raftcoord.protocol.errors import RaftcoordError

SECTION: Final = "noisy-neighbor"
CALL_EVERY_S: Final = 0.01
TARGET_MS: Final = 100


class Outcome(NamedTuple):
    """The result of one run. The last three are measured only for raftcoord."""

    p99_ms: float
    noisy_calls: int
    longest_turn_ms: float = 0.0
    elections: int = 0
    has_lost_lock: bool = False


def missed_targets(own: Outcome, etcd: Outcome | None) -> list[str]:
    """Describe each target that raftcoord has missed."""
    missed = {
        "there was an election": own.elections,
        "the quiet application lost its lock": own.has_lost_lock,
        f"a turn took over {TARGET_MS} ms": own.longest_turn_ms > TARGET_MS,
        f"the p99 is over {TARGET_MS} ms": own.p99_ms > TARGET_MS,
        "the p99 is not below etcd's": etcd is not None and own.p99_ms >= etcd.p99_ms,
        "the noisy application made no progress": not own.noisy_calls,
    }
    return [text for text, is_missed in missed.items() if is_missed]


async def _p99_ms(calls: Sequence[Callable[[], Awaitable[object]]], seconds: float) -> float:
    async def timed(number: int) -> float:
        await asyncio.sleep(number * CALL_EVERY_S)
        began = time.monotonic()
        await calls[number % len(calls)]()
        return 1000 * (time.monotonic() - began)

    return percentile(sorted(await asyncio.gather(*map(timed, range(int(seconds / CALL_EVERY_S))))), 0.99)


async def _beside_raftcoord(
    address: str, load: str, seconds: float, tokens: Sequence[str], steps: Path
) -> Outcome:
    async with aio.Client(address, token=tokens[0] or None, timeout=120):
        variable, lock = aio.Variable("quiet/variable"), aio.Lock("quiet/lock")
        await variable.set(0)
        await lock.acquire()
        began = time.monotonic()
        async with noise(OWN, address, load, tokens[1]) as progress:
            p99_ms = await _p99_ms([partial(variable.set, 1), variable.get], seconds)
        lines = (await asyncio.to_thread(steps.read_text, "ascii")).splitlines()
        outcome = Outcome(p99_ms, progress.calls, longest_step_ms(lines, began, time.monotonic()))
        try:
            await lock.release()
        except RaftcoordError:
            return outcome._replace(has_lost_lock=True)
        return outcome


def _term(admin: Admin) -> int:
    return max(int(status["term"]) for status in admin.statuses().values() if isinstance(status, dict))


def measure_raftcoord(load: str, seconds: float, folder: Path, *, has_tokens: bool = True) -> Outcome:
    """Run one load against a new cluster."""
    steps = folder / "steps"
    members = replace(MEMBERS, run=partial(run_replicas, program=("-P", TIMED_REPLICA, steps)))
    with in_zones(OWN, members, folder) as cluster:
        settings = tomllib.loads(next(folder.glob("*/r0.toml")).read_text("utf-8"))
        admin = Admin(cluster.address, secret=settings["secret"])
        tokens = [
            admin.add_token(each[:-1], write=[each]) if has_tokens else "" for each in ("quiet/", PREFIX)
        ]
        term = _term(admin)
        outcome = asyncio.run(_beside_raftcoord(cluster.address, load, seconds, tokens, steps))
        return outcome._replace(elections=_term(admin) - term)


async def _beside_etcd(address: str, load: str, seconds: float) -> Outcome:
    from benchmarks.systems.etcd_wire import EtcdConnection, RpcError

    async def attempt(call: Callable[..., Awaitable[object]], *arguments: bytes) -> None:
        with contextlib.suppress(RpcError):  # in etcd's favor, a failure counts as a response
            await call(*arguments)

    connection = EtcdConnection(address.partition(",")[0])
    await connection.set(b"quiet", b"0")
    async with noise("etcd", address, load) as progress:
        p99_ms = await _p99_ms(
            [partial(attempt, connection.set, b"quiet", b"1"), partial(attempt, connection.get, b"quiet")],
            seconds,
        )
    await connection.close()
    return Outcome(p99_ms, progress.calls)


def _measure_etcd(load: str, seconds: float, folder: Path) -> Outcome:
    with ETCD.start(folder) as cluster:
        return asyncio.run(_beside_etcd(cluster.address, load, seconds))


def main() -> None:
    """Run the benchmark, and print and save the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=12.0, help="the duration of each run")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--no-tokens", action="store_true", help="run without tokens and TLS")
    parser.add_argument("--no-etcd", action="store_true", help="skip etcd, which needs the `bench` extra")
    parser.add_argument("--only", choices=(*LOADS, PUSHES), help="run one load")
    options = parser.parse_args()
    figures, missed = [], []
    for load in [options.only] if options.only else (*LOADS, PUSHES):
        own_ms, etcd_ms = [], []
        for _ in range(options.rounds):
            with tempfile.TemporaryDirectory() as folder:
                own = measure_raftcoord(load, options.seconds, Path(folder), has_tokens=not options.no_tokens)
                skips_etcd = options.no_etcd or load == PUSHES
                etcd = None if skips_etcd else _measure_etcd(load, options.seconds, Path(folder))
            print(
                f"{load}: p99 {own.p99_ms:.0f} ms, {own.noisy_calls:,} noisy calls, "
                f"longest turn {own.longest_turn_ms:.0f} ms"
            )
            own_ms.append(own.p99_ms)
            if etcd is not None:
                print(f"{load}, etcd: p99 {etcd.p99_ms:.0f} ms, {etcd.noisy_calls:,} noisy calls")
                etcd_ms.append(etcd.p99_ms)
            missed += [f"{load}: {text}" for text in missed_targets(own, etcd)]
        others = {"etcd": Series(values=tuple(etcd_ms))} if etcd_ms else {}
        figures.append(Figure(name=load, unit="ms", section=SECTION, values=tuple(own_ms), others=others))
    if not (options.no_etcd or options.no_tokens or options.only):
        report.save_and_announce(figures, SECTION, systems=[f"etcd {ETCD.version()}"])
    sys.exit("\n".join(missed) or 0)


if __name__ == "__main__":
    main()
