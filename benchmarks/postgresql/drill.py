"""`python -m benchmarks.postgresql.drill`: whether a held lock and a running job survive a fault.

A first process holds a lock and runs a job, and a second process waits for both. Each fault gets new
clusters. The drills overlap, because they mostly wait.

Invariants:
  1. The verdict comes from the holders' ledger, not from either system.
  2. A lock or job counts as kept only if the second process did not get it, and the first process then
     released or acknowledged it.
  3. PostgreSQL cannot fail over by itself. The drill promotes a standby at once after a crash, and
     `DETECTION_S` after a freeze, as a quick failover manager would.
"""

import contextlib
import math
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks import command_line, page
from benchmarks.harness.clusters import raftcoord_cluster
from benchmarks.harness.figures import OWN, Figure, Series
from benchmarks.postgresql import database, holder
from benchmarks.postgresql.database import SQL
from benchmarks.postgresql.holder import PARTS, Event, read_ledger
from benchmarks.systems.postgresql import postgresql_cluster
from benchmarks.systems.servers import Servers
from benchmarks.tasks.workloads import NAME
from raftcoord import Client, Queue

SECTION: Final = "postgresql-faults"
DETECTION_S: Final = 10
FREEZE_S: Final = 20
_SETTLE_S: Final = 1.0  # for the second process's requests to arrive
_STAGGER_S: Final = 10.0  # so that one fault's servers do not start during another fault
_FINISH_TIMEOUT_S: Final = 30.0
FAULTS: Final = {
    "leader-crash": "the leader or primary crashes",
    "leader-freeze": "the leader or primary freezes",
    "followers-freeze": f"both other servers freeze for {FREEZE_S} s",
    "holder-freeze": f"the holder freezes for {FREEZE_S} s",
    "holder-kill": "the holder is killed",
}


class _Target(NamedTuple):
    """A running cluster with one job.

    Attributes:
        signal: sends a signal to a server. Server 0 is the leader or primary.
        crash: the signal that crashes a server.
        fail_over: replaces server 0 after this many seconds, unless the system does so itself.
    """

    address: Callable[[], str]
    signal: Callable[[int, int], None]
    crash: int
    fail_over: Callable[[float], None] = lambda _: None
    versions: Sequence[str] = ()


@contextlib.contextmanager
def _raftcoord(folder: Path) -> Iterator[_Target]:
    with raftcoord_cluster(folder) as cluster:
        with Client(cluster.address, set_as_default=False) as client:
            Queue(NAME, client=client).put(b"")
        replicas: list[int] = []

        def send(server: int, number: int) -> None:
            if not replicas:  # the leader at the time of the fault comes first
                leader = cluster.local.leader()
                replicas.extend(sorted(range(cluster.local.replicas), key=lambda each: each != leader))
            actions = {signal.SIGSTOP: cluster.local.pause, signal.SIGCONT: cluster.local.resume}
            actions.get(signal.Signals(number), cluster.local.kill)(replicas[server])

        yield _Target(lambda: cluster.address, send, signal.SIGKILL)


@contextlib.contextmanager
def _postgresql(folder: Path) -> Iterator[_Target]:
    def fail_over(after_s: float) -> None:
        time.sleep(after_s)
        cluster.promote()

    with postgresql_cluster(folder, standbys=2) as cluster:
        database.create_tables(cluster)
        cluster.sql(
            "INSERT INTO jobs (body) VALUES ('')",
            f"INSERT INTO pgqueuer (priority, status, entrypoint) VALUES (0, 'queued', '{NAME}')",
        )
        # SIGQUIT aborts every process without a checkpoint. Unlike SIGKILL, it frees the shared memory.
        yield _Target(
            lambda: cluster.address, cluster.signal, signal.SIGQUIT, fail_over, database.versions(cluster)
        )


def _inject(fault: str, target: _Target, holder_pid: int) -> None:
    if fault == "leader-crash":
        target.signal(0, target.crash)
        target.fail_over(0)
    elif fault == "leader-freeze":
        target.signal(0, signal.SIGSTOP)
        target.fail_over(DETECTION_S)
    elif fault == "holder-kill":
        os.kill(holder_pid, signal.SIGKILL)
    else:
        for number, then_s in (signal.SIGSTOP, FREEZE_S), (signal.SIGCONT, 0):
            if fault == "holder-freeze":
                os.kill(holder_pid, number)
            else:
                target.signal(1, number)
                target.signal(2, number)
            time.sleep(then_s)


def lost_after_s(events: Sequence[Event], part: str, *, fault_at: float, finish_at: float) -> float | None:
    """Return when the second process got a part, infinity if it was kept, or None if neither is shown."""
    for event in events:
        if event.part == part and event.at < finish_at and (event.who, event.what) == ("second", "started"):
            if event.at < fault_at:
                raise RuntimeError(f"{part}: two processes had it before the fault")
            return event.at - fault_at
    first = [event.what for event in events if (event.who, event.part) == ("first", part)]
    return math.inf if first == ["connected", "started", "finished"] else None


def _watch(directory: Path, parts: Sequence[str], *, fault_at: float, watch_s: float) -> dict[str, float]:
    """Wait for a verdict on each part. After `watch_s`, tell the holders to finish."""
    finish_at = math.inf
    while time.monotonic() < finish_at + _FINISH_TIMEOUT_S:
        events = read_ledger(directory)
        verdicts = (
            (part, lost_after_s(events, part, fault_at=fault_at, finish_at=finish_at)) for part in parts
        )
        results = {part: verdict for part, verdict in verdicts if verdict is not None}
        if len(results) == len(parts):
            return results
        if finish_at == math.inf and time.monotonic() >= fault_at + watch_s:
            finish_at = time.monotonic()
            (directory / "finish").touch()
        time.sleep(holder.POLL_S)
    missing = ", ".join(part for part in parts if part not in results)
    logs = "".join(log.read_text()[-3000:] for log in sorted(directory.glob("*.log")))
    raise RuntimeError(f"Neither kept nor taken over: {missing}. The holders' logs:\n{logs}")


def run_drill(
    system: str, fault: str, folder: Path, watch_s: float
) -> tuple[dict[str, float], Sequence[str]]:
    """Return `lost_after_s` for each part of a system, and the system's versions."""
    start = _raftcoord if system == OWN else _postgresql
    with start(folder) as target, Servers("holders", folder) as holders:
        directory = holders.folder

        def publish_address() -> None:
            (directory / "new").write_text(target.address())
            (directory / "new").replace(directory / "address")

        def start_holder(who: str, until: str) -> None:
            root = {"PYTHONPATH": str(Path(__file__).parents[2])}
            holders.run(sys.executable, "-m", holder.__name__, system, directory, who, environment=root)
            wanted = {(who, part, until) for part in PARTS[system]}
            holders.wait_until(lambda: wanted <= {event[1:] for event in read_ledger(directory)} or None)

        (directory / "ledger").touch()
        publish_address()
        start_holder("first", until="started")
        start_holder("second", until="connected")
        time.sleep(_SETTLE_S)
        fault_at = time.monotonic()
        _inject(fault, target, holders.pids[0])
        publish_address()
        return _watch(directory, PARTS[system], fault_at=fault_at, watch_s=watch_s), target.versions


def main(arguments: Sequence[str] | None = None) -> None:
    parser = command_line.make_parser(
        "benchmarks.postgresql.drill",
        "Inject faults under a lock and a job, beside a replicated PostgreSQL if installed.",
    )
    parser.add_argument("--only", nargs="+", choices=FAULTS, default=list(FAULTS), help="faults")
    parser.add_argument("--seconds", type=float, default=65, help="how long to watch after each fault")
    parser.add_argument("--alone", action="store_true", help="measure only raftcoord")
    options = command_line.parse(parser, arguments)
    if not options.alone and (reason := database.skip_reason()):
        print(f"Skipping {SQL}, because {reason}")
        options.alone = True
    if options.page and options.alone:
        parser.error(f"--page needs {SQL}")
    systems, figures = [OWN] if options.alone else [OWN, SQL], []
    versions: list[str] = []
    running: dict[str, list[Future[tuple[dict[str, float], Sequence[str]]]]] = {}
    with ThreadPoolExecutor(len(systems) * len(options.only)) as threads:
        for fault in options.only:
            time.sleep(_STAGGER_S * bool(running))
            running[fault] = [
                threads.submit(run_drill, each, fault, options.data_dir, options.seconds) for each in systems
            ]
    for fault, drills in running.items():
        outcomes = [each.result() for each in drills]
        lost = {part: after_s for results, _ in outcomes for part, after_s in results.items()}
        versions = [version for _, found in outcomes for version in found]
        others = {part: Series(values=(after_s,)) for part, after_s in lost.items()}
        own = others.pop(PARTS[OWN][0]).values
        figures.append(Figure(name=FAULTS[fault], unit="s", section=SECTION, values=own, others=others))
        lines = (f"  {part:26}{page.kept_or_lost(after_s)}" for part, after_s in lost.items())
        print(FAULTS[fault], *lines, sep="\n", flush=True)
    command_line.publish(figures, SECTION, options, systems=versions)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # unwind, and stop the servers
    main()
