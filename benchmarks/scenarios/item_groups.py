"""Measures what queue groups cost the state machine, in CPU time and bytecodes. No replica runs.

    python -m benchmarks.scenarios.item_groups --against COMMIT [--groups 100000 1000000]

`--against` names a release without groups, whose bytecodes per job are the baseline.
"""

import argparse
import gc
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, Final

import msgspec

from benchmarks.compare import make_tree
from benchmarks.harness import report
from benchmarks.harness.figures import Figure, Series
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.handles.declarations import put_operation
from raftcoord.objects.queue.options import OptionMap
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.operation import BATCH_ITEMS_MAX, Operation
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import OpenSession
from raftcoord.protocol.values import pack_name, pack_value
from raftcoord.protocol.versions import THIS_RELEASE
from raftcoord.server.proposals.batcher import BATCH_COMMANDS_MAX

SECTION: Final = "groups"
BASELINE: Final = "baseline"
JOBS: Final = pack_name("jobs")
VALUE: Final = pack_value(b"x" * 100)
HEADERS: Final = {"traceparent": "7"}
COUNTED_JOBS: Final = 200
BACKLOG: Final = 100_000
ROUNDS: Final = 5


class _Store:
    """A state machine with one session."""

    def __init__(self) -> None:
        self.machine, self._sequence, self._now_ms = Machine(KINDS), 0, 0
        begin = RaiseVersion(THIS_RELEASE.max_version, THIS_RELEASE.name), OpenSession(bytes(16), 1000, "")
        self._session = self.machine.apply(0, [Command(0, 0, 0, one) for one in begin]).results[-1][1]

    def entry(self, *operations: Operation[Any]) -> bytes:
        """Return the next log entry, which is one millisecond later."""
        numbered = enumerate(operations, self._sequence)
        commands = [Command(self._session, done + 1, done, one) for done, one in numbered]
        self._sequence += len(commands)
        self._now_ms += 1
        return msgspec.msgpack.encode((self._now_ms, commands))

    def apply(self, *operations: Operation[Any]) -> Any:
        """Apply one entry, and return the last result."""
        results = self.machine.apply_entry(self.entry(*operations)).results
        assert not any(code for code, _ in results), results
        return results[-1][1]

    def step_ms(self, *operations: Operation[Any]) -> float:
        """Apply one entry, and return its CPU time."""
        return _cpu_ms(partial(self.machine.apply_entry, self.entry(*operations)))


def _cpu_ms(work: Callable[[], object]) -> float:
    began = time.thread_time()
    work()
    return 1000 * (time.thread_time() - began)


def _put(count: int = 1, **labels: Any) -> Operation[Any]:
    return put_operation(JOBS, [VALUE] * count, None, **labels)


def _bytecodes_per_job(labels: Callable[[int], dict[str, Any]]) -> float:
    """Count the bytecodes that put, claim and acknowledge one job of a backlog."""
    store, count = _Store(), 0

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal count
        frame.f_trace_opcodes = True
        count += event == "opcode"
        return trace

    def counted(operation: Operation[Any]) -> Any:
        entry = store.entry(operation)
        sys.settrace(trace)
        applied = store.machine.apply_entry(entry)
        sys.settrace(None)
        return applied.results[0][1]

    for number in range(2 * COUNTED_JOBS):
        store.apply(_put(**labels(number)))
    for number in range(COUNTED_JOBS):
        counted(_put(**labels(number)))
        counted(ops.Ack(JOBS, counted(ops.ClaimExplained(JOBS))[0]))
    return count / COUNTED_JOBS


def ungrouped_bytecodes() -> list[float]:
    """Return the bytecodes of a job without and with headers. This also runs on a release without groups."""
    return [_bytecodes_per_job(lambda _: {}), _bytecodes_per_job(lambda _: {"headers": HEADERS})]


def _figure(name: str, unit: str, values: Iterable[float], baseline: Iterable[float]) -> Figure:
    others = {BASELINE: Series(values=tuple(baseline))}
    return Figure(name=name, unit=unit, section=SECTION, values=tuple(values), others=others)


def _bytecodes(revision: str) -> Iterator[Figure]:
    with tempfile.TemporaryDirectory() as directory:
        program = f"import {__spec__.name} as groups; print(groups.ungrouped_bytecodes())"
        tree = make_tree(Path(directory), revision)
        before = json.loads(subprocess.check_output([sys.executable, "-c", program], cwd=tree))
    plain, labelled = ungrouped_bytecodes()
    grouped = _bytecodes_per_job(lambda number: {"group": number % 10})
    yield _figure("bytecodes per job; baseline: before groups", "", [plain], before[:1])
    yield _figure("the same with headers", "", [labelled], before[1:])
    yield _figure("bytecodes per parked job; baseline: a job before groups", "", [grouped], before[:1])


def _jobs_ahead(**labels: Any) -> int:
    """Return how many jobs a quiet tenant waits for, behind another tenant's backlog."""
    store = _Store()
    for _ in range(BACKLOG // BATCH_ITEMS_MAX):
        store.apply(_put(BATCH_ITEMS_MAX, **labels))
    store.apply(put_operation(JOBS, [pack_value("quiet")], None, group="quiet" if labels else None))
    count = 0
    while (claimed := store.apply(ops.Claim(JOBS, wait=False)))[1] == VALUE:
        store.apply(ops.Ack(JOBS, claimed[0]))
        count += 1
    return count


def _filled(group_count: int, *, is_grouped: bool) -> _Store:
    """Return a store with two items per group, or with the same items and an ordinary header."""
    store = _Store()
    for first in range(0, group_count, 1000):
        names = map(str, range(first, first + 1000))
        store.apply(
            *(_put(2, group=name) if is_grouped else _put(2, headers={"key": name}) for name in names)
        )
    return store


def _longest_step_ms(store: _Store) -> float:
    """Apply the most costly steps to a store with many groups."""
    claims = store.apply(ops.ClaimMany([JOBS], ops.CLAIMED_MAX, []))
    return max(
        store.step_ms(_put(BATCH_ITEMS_MAX, group="large")),
        store.step_ms(*(_put(group=number) for number in range(BATCH_COMMANDS_MAX))),
        _cpu_ms(partial(store.machine.query, ops.ListGroups(JOBS, ops.PAGE_ITEMS_MAX))),
        store.step_ms(*(ops.Ack(JOBS, claim[1]) for claim in claims)),
        store.step_ms(ops.Clear(JOBS, ops.CLEARED_MAX)),
        store.step_ms(ops.ConfigureMapped(JOBS, OptionMap(group_limit=0))),
        *(store.step_ms() for _ in range(10)),  # these admit parked items
        store.step_ms(ops.ConfigureMapped(JOBS, OptionMap(group_limit=1))),
    )


def _load_ms(snapshot: list[bytes]) -> float:
    gc.collect()  # frees the previous load, or each load would also pay for new memory
    return _cpu_ms(partial(Machine(KINDS).restore, snapshot))


def _large_store(group_count: int) -> Iterator[Figure]:
    grouped, ungrouped = (_filled(group_count, is_grouped=each) for each in (True, False))
    snapshots = [list(store.machine.begin_snapshot()) for store in (grouped, ungrouped)]
    loads_ms = [list(map(_load_ms, snapshots)) for _ in range(3)]
    name = f"loading {group_count:,} groups; baseline: the same items ungrouped"
    yield _figure(name, "ms", *zip(*loads_ms, strict=True))
    rounds = [
        (_longest_step_ms(grouped), ungrouped.step_ms(_put(BATCH_ITEMS_MAX, headers=HEADERS)))
        for _ in range(ROUNDS)
    ]
    name = f"longest step with {group_count:,} groups; baseline: a put of 10,000 items with a header"
    yield _figure(name, "ms", *zip(*rounds, strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--against", required=True, metavar="COMMIT", help="a release without groups")
    parser.add_argument("--groups", type=int, nargs="+", default=[100_000, 1_000_000], metavar="COUNT")
    arguments = parser.parse_args()
    gc.disable()  # a replica freezes its long-lived objects, so its collections do not grow with the store
    figures = list(_bytecodes(arguments.against))
    name = f"jobs that a quiet tenant waits for, behind {BACKLOG:,}; baseline: without groups"
    figures.append(_figure(name, "", [_jobs_ahead(group="busy")], [_jobs_ahead()]))
    for group_count in arguments.groups:
        figures += _large_store(group_count)
        gc.collect()
    print(report.text(figures, "Queue groups"))
    report.save_and_announce(figures, SECTION)


if __name__ == "__main__":
    main()
