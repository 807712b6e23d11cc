"""The object that the `raftcoord_accidents` fixture provides."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from raftcoord.client.timeouts import Timeout, parse_duration, parse_timeout
from raftcoord.testing.accidents.injector import FaultInjector
from raftcoord.testing.accidents.plan import KINDS, PlannedFault, draw_plan
from raftcoord.testing.accidents.program import ProgramHost
from raftcoord.testing.accidents.report import Timeline
from raftcoord.testing.accidents.table import Table
from raftcoord.testing.world.hosts import ReplicaHost
from raftcoord.testing.world.process import Process
from raftcoord.testing.world.scheduler import seeded_rng
from raftcoord.testing.world.threads import ThreadGate, pause
from raftcoord.testing.world.world import World

POLL_INTERVAL_S: Final = 0.1  # between calls of `until`
DEFAULT_TIMEOUT: Final = "60s"


class NotEnded(AssertionError):
    """The programs did not finish within the timeout after the last fault."""


class _ManualFault(NamedTuple):
    """A fault that the test requested with `Accidents.cause`."""

    kind: str
    duration_s: float
    at_s: float
    after: str
    program: Callable[[], object] | None


class Accidents:
    """Runs application code against simulated replicas, and injects faults that the seed determines.

    Attributes:
        seed: the seed that determines this run.
        table: a simulated database that all programs share.
    """

    def __init__(self, world: World[ReplicaHost], timeline: Timeline, skipped: frozenset[int]) -> None:
        self.seed = world.seed
        self.injected: list[int] = []  # the numbers of the planned faults injected so far
        self._world, self._timeline, self._skipped = world, timeline, skipped
        self._programs: list[ProgramHost] = []
        self._plan: list[PlannedFault] = []
        self._manual_faults: list[_ManualFault] = []
        self._injector: FaultInjector | None = None
        self._waiting: tuple[ThreadGate, object] | None = None
        self._is_evaluating_until = False  # calls that `until` makes are left out of the trace
        self._last_fault_s = 0.0
        self._runs = 0
        self.table = Table(seeded_rng(world.seed, "table"), self.on_response)

    def __repr__(self) -> str:
        return f"<Accidents seed={self.seed}>"

    def cause(
        self,
        kind: str,
        *,
        at: Timeout = 0,
        after: str = "",
        program: Callable[[], object] | None = None,
        lasts: Timeout = "1s",
    ) -> None:
        """Inject a specific fault during the current `run`, or during the next one if none is active.

        Args:
            kind: the fault type, such as "kill", "stand still" or "crash". The manual lists all types.
            at: the delay from the start of `run`, or from now if `run` is active.
            after: if given, inject right after the first response whose trace line contains this text, such
                as "get".
            program: the target, one of the functions passed to `run`. The default is the first program or,
                with `after`, the program that receives the response.
            lasts: the duration of a temporary fault, such as a pause or partition.
        """
        (kind,) = _validate_kinds([kind])
        manual_fault = _ManualFault(
            kind, parse_duration(lasts, what="lasts"), parse_timeout(at) or 0, after, program
        )
        self._manual_faults.append(manual_fault)
        if self._injector is not None:
            self._schedule_manual(manual_fault)

    def run(
        self,
        *programs: Callable[[], object],
        until: Callable[[], object] | None = None,
        kinds: Iterable[str] = tuple(KINDS),
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> None:
        """Run programs concurrently, each in its own simulated process, until all have returned.

        A program that is killed or raises a raftcoord error is restarted.

        Args:
            programs: functions or `async def` functions without arguments.
            until: a predicate; the programs are stopped as soon as it returns true.
            kinds: the fault types to inject; all by default.
            timeout: the simulated time allowed after the last fault.

        Raises:
            NotEnded: the programs did not finish within `timeout`.
            Exception: any other exception that a program raised.
        """
        __tracebackhide__ = True
        timeout_s, chosen = parse_duration(timeout, what="timeout"), _validate_kinds(kinds)
        if not programs:
            raise ValueError("run() needs at least one program, for example run(worker, worker)")
        self._runs += 1
        first, names = 100 * self._runs, _names(programs)
        self._programs = [
            ProgramHost(
                self._world, name, program, number=number, log_event=self.log_event, on_end=self._wake_test
            )
            for number, (name, program) in enumerate(zip(names, programs, strict=True), start=first)
        ]
        plan = draw_plan(self.seed, self._runs, len(programs), chosen)
        self._plan = [fault for fault in plan if fault.number not in self._skipped]
        self._injector = FaultInjector(self._world, self._programs, self.log_event)
        for host in self._programs:
            host.start()
        for manual_fault in self._manual_faults:
            self._schedule_manual(manual_fault)
        self._wait(until, timeout_s)
        self._injector.heal()
        self._injector = None
        self._manual_faults.clear()
        for replica in self._world.replicas.values():
            replica.start_soon()
        for host in self._programs:
            if host.error is not None:
                raise host.error

    def _wait(self, until: Callable[[], object] | None, timeout_s: float) -> None:
        """Wait until all programs finish, one fails or `until` is true; then stop the remaining ones."""
        __tracebackhide__ = True
        while not all(host.is_done for host in self._programs):
            if any(host.error is not None for host in self._programs) or self._is_until_met(until):
                break
            if self._world.scheduler.now > self._last_fault_s + timeout_s:
                raise NotEnded(self._timeout_message(until, timeout_s))
            pause(POLL_INTERVAL_S if until is not None else timeout_s / 10, self._register)
        for host in self._programs:
            if not host.is_done:
                host.end()

    def _is_until_met(self, until: Callable[[], object] | None) -> bool:
        self._is_evaluating_until = True
        try:
            return until is not None and bool(until())
        finally:
            self._is_evaluating_until = False

    def _timeout_message(self, until: Callable[[], object] | None, timeout_s: float) -> str:
        late = ", ".join(host.name for host in self._programs if not host.is_done)
        if until is not None:
            return f"`until=` was still false {timeout_s:g} s after the last fault"
        return (
            f"{late} did not finish within {timeout_s:g} s of the last fault: pass `until=` for "
            "programs that run indefinitely, or a longer `timeout=` for slow ones"
        )

    def _register(self, gate: ThreadGate, end: object) -> None:
        self._waiting = gate, end

    def _wake_test(self) -> None:
        """Wake the test's thread after a program has ended, so that it can check for completion."""
        if self._waiting is not None:
            (gate, end), self._waiting = self._waiting, None
            gate.process.loop.call_soon(gate.resume, end)

    # Events and faults.

    @property
    def idle_s(self) -> float:
        """The simulated time since the last event; 0 while `run` is active."""
        if self._injector is not None:
            return 0
        return self._world.scheduler.now - (self._timeline.lines[-1].at_s if self._timeline.lines else 0)

    def log_event(self, actor: str, text: str, is_fault: bool = False) -> None:
        """Append an event to the trace. A fault also restarts the timeout of `run`."""
        self._timeline.add(self._world.scheduler.now, actor, text, is_fault=is_fault)
        if is_fault:
            self._last_fault_s = self._world.scheduler.now

    def _schedule_manual(self, manual_fault: _ManualFault) -> None:
        """Schedule a fault that has a start time. `on_response` handles faults with `after`."""
        if not manual_fault.after:
            self._world.scheduler.after(manual_fault.at_s, self._inject_manual, manual_fault)

    def _inject_manual(self, manual_fault: _ManualFault) -> None:
        if self._injector is not None:
            hosts = [host for host in self._programs if host.function is manual_fault.program]
            self._injector.inject(manual_fault.kind, (hosts or self._programs)[0], manual_fault.duration_s)

    def _inject_planned(self, fault: PlannedFault, host: ProgramHost) -> None:
        if self._injector is not None and not host.is_done:
            self.injected.append(fault.number)
            self._injector.inject_planned(fault, host)

    def on_response(self, process: Process, text: str) -> None:
        """Record a response that a program is about to see, and inject the faults that it triggers."""
        host = next((host for host in self._programs if host.process is process), None)
        if host is not None or not self._is_evaluating_until:
            self.log_event(process.name, text)
        if host is None or self._injector is None:
            return
        host.response_count += 1
        number = self._programs.index(host) + 1
        for fault in self._plan:
            if (fault.program, fault.response_number) == (number, host.response_count):
                if fault.delay_s:
                    self._world.scheduler.after(fault.delay_s, self._inject_planned, fault, host)
                else:
                    self._inject_planned(fault, host)
        for manual_fault in self._manual_faults:
            if (
                manual_fault.after
                and manual_fault.after in text
                and manual_fault.program in (None, host.function)
            ):
                self._manual_faults.remove(manual_fault)
                self._injector.inject(manual_fault.kind, host, manual_fault.duration_s)
                break


def _validate_kinds(kinds: Iterable[str]) -> Sequence[str]:
    chosen = [kinds] if isinstance(kinds, str) else list(kinds)
    unknown = [kind for kind in chosen if kind not in KINDS]
    if unknown:
        raise ValueError(f"unknown fault kind {unknown[0]!r}: choose from {', '.join(map(repr, KINDS))}")
    return chosen


def _name_of(program: Callable[[], object]) -> str:
    while isinstance(program, functools.partial):
        program = program.func
    name = getattr(program, "__name__", type(program).__name__)
    return "program" if name == "<lambda>" else name


def _names(programs: Sequence[Callable[[], object]]) -> list[str]:
    """Return a name for each program, numbering the names that occur more than once."""
    plain = [_name_of(program) for program in programs]
    seen: dict[str, int] = {}
    names = []
    for name in plain:
        seen[name] = seen.get(name, 0) + 1
        names.append(f"{name} {seen[name]}" if plain.count(name) > 1 else name)
    return names
