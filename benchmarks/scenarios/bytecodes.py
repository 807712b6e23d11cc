"""Counts the bytecodes per call in the client, the leader and a follower.

Times on a shared machine vary by more than most changes gain or lose, but these counts are the same in every
run. `bytecodes.json` records them per Python version, and a test fails if a count grows by more than 3 %.

    python -m benchmarks.scenarios.bytecodes                 compares the counts with the recorded ones
    python -m benchmarks.scenarios.bytecodes --profile set   also lists the bytecodes of each function
    make bytecodes                                           records the counts
"""

import argparse
import asyncio
import json
import sys
import tempfile
import types
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

from benchmarks.harness.figures import Figure
from benchmarks.harness.lockstep import ROLES, Lockstep, Profile, gather, with_cluster
from raftcoord import aio

SECTION: Final = "bytecodes"
RECORD: Final = Path(__file__).with_suffix(".json")
PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"
TOLERANCE: Final = 0.03
VALUE: Final = b"x" * 256
BATCH_CLIENTS: Final = 100
LONE_CALLS: Final = 10
BATCHED_CALLS: Final = 2  # per client
PRODUCTION_LOAD: Final = "token-set"  # with TLS, a prefix token and a namespace
VECTOR_FLOATS: Final = 1536
JOBS: Final = 2000  # per call of a load in `JOB_LOADS`
PREFETCH: Final = 1000
CONCURRENCY: Final = 50
GROUPS: Final = 500
PRODUCTION_OPTIONS: Final[dict[str, Any]] = {"deliveries_max": 5, "dead_letter": "dead", "time_limit": 600}
HEADERS: Final = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
_WAIT_ITERATIONS: Final = 12  # enough for a request to start waiting on the leader

Call: TypeAlias = Callable[[], Awaitable[object]]
Counts: TypeAlias = dict[str, dict[str, int]]  # bytecodes per call, by load and role


async def _set(client: aio.Client) -> Call:
    variable = aio.Variable("variable", client=client)
    return lambda: variable.set(VALUE)


async def _get(client: aio.Client) -> Call:
    variable = aio.Variable("variable", client=client)
    await variable.set(VALUE)
    return variable.get


async def _lock(client: aio.Client) -> Call:
    lock = aio.Lock("lock", client=client)

    async def acquire_and_release() -> None:
        await lock.acquire()
        await lock.release()

    return acquire_and_release


async def _locked_increment(client: aio.Client) -> Call:
    lock, total = aio.Lock("lock", client=client), aio.Variable[int]("total", client=client)
    await total.set(0)

    async def increment() -> None:
        async with lock:
            await total.set(await total.get() + 1)

    return increment


async def _grouped_job(client: aio.Client) -> Call:
    queue, result = aio.Queue("queue", client=client, group_limit=1), aio.Variable("result", client=client)
    await queue.put_many([VALUE] * (1 + LONE_CALLS), group="group")

    async def run_job() -> None:
        async with queue.claim() as claim:
            await result.set(claim.value)

    return run_job


async def _claim(client: aio.Client) -> Call:
    queue = aio.Queue("queue", client=client)
    await queue.put_many([VALUE] * (1 + LONE_CALLS))

    async def claim_and_ack() -> None:
        await (await queue.claim()).ack()

    return claim_and_ack


@types.coroutine
def _let_request_wait() -> Generator[None, None, None]:
    """Yield to the event loop. The bytecodes of `asyncio.sleep` would be counted."""
    yield from [None] * _WAIT_ITERATIONS


async def _deliver(send: Call, receive: Call) -> None:
    """Send one value to a receiver that is already waiting."""

    async def send_later() -> None:
        await _let_request_wait()
        await send()

    sending = asyncio.get_running_loop().create_task(send_later())
    await receive()
    await sending


async def _subscribe(client: aio.Client) -> Call:
    pub, sub = aio.Pub("topic", client=client), await aio.Sub("topic", client=client)
    return partial(_deliver, partial(pub.put, VALUE), sub.get)


async def _watch(client: aio.Client) -> Call:
    variable = aio.Variable("variable", client=client)
    await variable.set(VALUE)
    changes = aiter(variable.watch())
    await anext(changes)
    return partial(_deliver, partial(variable.set, VALUE), changes.__anext__)


@dataclass
class _Vector:
    id: int
    values: list[float]


async def _typed(client: aio.Client) -> Call:
    variable = aio.Variable("variable", client=client, type=_Vector)
    vector = _Vector(1, [number / 7 for number in range(VECTOR_FLOATS)])

    async def set_and_get() -> None:
        await variable.set(vector)
        await variable.get()

    return set_and_get


async def _consume(queue: aio.Queue[bytes]) -> None:
    async for claim in queue.claims(0, prefetch=PREFETCH):
        async with claim:
            assert claim.value == VALUE


async def _batched_jobs(client: aio.Client) -> Call:
    queue = aio.Queue[bytes]("queue", client=client)
    await queue.put_many([VALUE] * JOBS)
    return partial(_consume, queue)


async def _batched_production_jobs(client: aio.Client) -> Call:
    queue = aio.Queue[bytes]("queue", client=client, **PRODUCTION_OPTIONS)
    await queue.put_many([VALUE] * JOBS, headers=HEADERS)
    return partial(_consume, queue)


async def _batched_grouped_jobs(client: aio.Client) -> Call:
    queue = aio.Queue[bytes]("queue", client=client, group_limit=1)
    await gather(queue.put_many([VALUE] * (JOBS // GROUPS), group=str(group)) for group in range(GROUPS))

    async def consume_all() -> None:
        while await queue.unfinished():  # `claims(0)` ends while the other items are parked
            await _consume(queue)

    return consume_all


async def _worked_jobs(client: aio.Client) -> Call:
    queue = aio.Queue[bytes]("queue", client=client)
    await queue.put_many([VALUE] * JOBS)

    async def handle(claim: aio.Claim[bytes]) -> None:
        assert claim.value == VALUE

    return partial(queue.work, handle, concurrency=CONCURRENCY, timeout=0)


# Loads whose call consumes a backlog of `JOBS` jobs. They are counted per job.
JOB_LOADS: Final[dict[str, Callable[[aio.Client], Awaitable[Call]]]] = {
    "jobs": _batched_jobs,
    "jobs-production": _batched_production_jobs,
    "jobs-groups": _batched_grouped_jobs,
    "jobs-work": _worked_jobs,
}
# For each load: the function that prepares a client's call, and the number of clients.
LOADS: Final[dict[str, tuple[Callable[[aio.Client], Awaitable[Call]], int]]] = {
    "set": (_set, 1),
    "get": (_get, 1),
    "lock": (_lock, 1),
    "claim": (_claim, 1),
    "locked-increment": (_locked_increment, 1),
    "grouped-job": (_grouped_job, 1),
    "batched-set": (_set, BATCH_CLIENTS),
    "batched-get": (_get, BATCH_CLIENTS),
    "subscribe": (_subscribe, 1),
    "watch": (_watch, 1),
    "typed": (_typed, 1),
    PRODUCTION_LOAD: (_set, 1),
    **{load: (prepare, 1) for load, prepare in JOB_LOADS.items()},
}


async def _repeat(call: Call, times: int) -> None:
    for _ in range(times):
        await call()


def _profile(cluster: Lockstep, load: str) -> dict[str, dict[str, float]]:
    """Run a load, and return the bytecodes per call, by role and function."""
    prepare, client_count = LOADS[load]
    if load in JOB_LOADS:
        return _profile_jobs(cluster, prepare)
    times = LONE_CALLS if client_count == 1 else BATCHED_CALLS
    calls = cluster.run(gather(map(prepare, cluster.clients(client_count))))
    # The first call fills caches, and finishes the work of timers that have just fired.
    cluster.count(gather(_repeat(call, 1) for call in calls))
    profiles = cluster.count(gather(_repeat(call, times) for call in calls))
    return {role: _per_call(profile, times * client_count) for role, profile in profiles.items()}


def _profile_jobs(
    cluster: Lockstep, prepare: Callable[[aio.Client], Awaitable[Call]]
) -> dict[str, dict[str, float]]:
    """Consume a backlog, and return the bytecodes per job, by role and function. The puts are not counted."""
    (consume,) = cluster.run(gather(map(prepare, cluster.clients(1))))
    return {role: _per_call(profile, JOBS) for role, profile in cluster.count(_repeat(consume, 1)).items()}


def _per_call(profile: Profile, call_count: int) -> dict[str, float]:
    """Name the functions, the costliest first, and leave out the code that generates the load."""
    return {
        f"{code.co_qualname} ({code.co_filename}:{code.co_firstlineno})": profile[code] / call_count
        for code in sorted(profile, key=profile.__getitem__, reverse=True)
        if code.co_filename != __file__
    }


def count(loads: Iterable[str], folder: Path, *, prints_profile: bool = False) -> Counts:
    """Run each load on a new cluster under `folder`, and return the counts."""
    profiles = {
        load: with_cluster(folder / load, partial(_profile, load=load), is_production=load == PRODUCTION_LOAD)
        for load in loads
    }
    counts: Counts = {load: {} for load in profiles}
    for load, roles in profiles.items():
        for role, profile in roles.items():
            counts[load][role] = round(sum(profile.values()))
            if prints_profile:
                for function, bytecodes in profile.items():
                    print(f"{load} {role:8} {bytecodes:7.1f} {function}")
    return counts


def read_record() -> dict[str, Counts]:
    """Return the recorded counts by Python version."""
    record: dict[str, Counts] = json.loads(RECORD.read_text(encoding="utf-8"))
    return record


def regressions(counts: Counts, recorded: Mapping[str, Mapping[str, int]]) -> Iterator[str]:
    """Describe each count that exceeds its recorded count by more than `TOLERANCE`."""
    for load, roles in counts.items():
        for role, bytecodes in roles.items():
            before = recorded[load][role]
            if bytecodes > max(before * (1 + TOLERANCE), before + 1):  # rounding alone can add 1
                yield (
                    f"{load}: the {role} runs {bytecodes} bytecodes per call, which is over {TOLERANCE:.0%} "
                    f"more than the {before} recorded for Python {PYTHON}"
                )


def measure(sections: set[str], *, folder: Path, say: Callable[[str], None]) -> list[Figure]:
    """Run `bytecodes` if it is in `sections`, and return its figures."""
    if SECTION not in sections:
        return []
    say(f"bytecodes, on Python {PYTHON}")
    return [
        Figure(name=f"bytecodes per {load}: {role}", unit="", section=SECTION, values=(bytecodes,))
        for load, roles in count(LOADS, folder / SECTION).items()
        for role, bytecodes in roles.items()
    ]


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.scenarios.bytecodes",
        description="Count the bytecodes per call, and fail if a count exceeds its recorded count.",
    )
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"{', '.join(LOADS)} (default: all)")
    parser.add_argument("--profile", action="store_true", help="list the bytecodes of each function")
    parser.add_argument("--rewrite", action="store_true", help="record the counts for this Python version")
    options = parser.parse_args()
    if unknown := sorted(set(options.loads) - set(LOADS)):
        parser.error(f"unknown load {', '.join(unknown)}; choose from {', '.join(LOADS)}")
    if options.rewrite and options.loads:
        parser.error("--rewrite records all loads; do not name any")
    with tempfile.TemporaryDirectory(prefix="raftcoord-") as folder:
        loads = [load for load in LOADS if load in (options.loads or LOADS)]
        counts = count(loads, Path(folder), prints_profile=options.profile)
    print(f"Python {PYTHON:9}", *(f"{role:>9}" for role in ROLES))
    for load, roles in counts.items():
        print(f"{load:16}", *(f"{bytecodes:9}" for bytecodes in roles.values()))
    record = read_record()
    if options.rewrite:
        record[PYTHON] = counts
        RECORD.write_text(json.dumps(dict(sorted(record.items())), indent=2) + "\n", encoding="utf-8")
    if PYTHON not in record:
        sys.exit(f"No counts are recorded for Python {PYTHON}. Record them with: make bytecodes")
    if found := list(regressions(counts, record[PYTHON])):
        advice = (
            f"Find the cause with `{parser.prog} --profile LOAD`, or accept the cost with `make bytecodes`."
        )
        sys.exit("\n".join([*found, advice]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
