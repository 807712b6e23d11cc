"""The fixture `raftcoord_accidents`: one run of a test in the simulated world."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from raftcoord.client.timeouts import Timeout, parse_duration, parse_timeout
from raftcoord.testing.accidents.injector import Striking
from raftcoord.testing.accidents.plan import KINDS, Accident, draw
from raftcoord.testing.accidents.program import ProgramHost
from raftcoord.testing.accidents.report import Story
from raftcoord.testing.accidents.table import Table
from raftcoord.testing.world.hosts import ReplicaHost
from raftcoord.testing.world.process import Process
from raftcoord.testing.world.scheduler import stream
from raftcoord.testing.world.threads import Turns, pause
from raftcoord.testing.world.world import World

LOOK_EVERY_S: Final = 0.1  # at what `until` says
DONE_WITHIN: Final = "60s"


class NotEnded(AssertionError):
    """Programs have not ended, long after the last accident."""


class _Caused(NamedTuple):
    """An accident that the test has ordered."""

    kind: str
    last_s: float
    at_s: float
    after: str
    program: Callable[[], object] | None


class Accidents:
    """Runs programs on simulated replicas, through accidents that the seed decides.

    Attributes:
        seed: the number that decides everything.
        table: plays the database of the programs.
    """

    def __init__(self, world: World[ReplicaHost], story: Story, left_out: frozenset[int]) -> None:
        self.seed = world.seed
        self.struck: list[int] = []  # the numbers of the accidents that happened
        self._world, self._story, self._left_out = world, story, left_out
        self._programs: list[ProgramHost] = []
        self._plan: list[Accident] = []
        self._caused: list[_Caused] = []
        self._striking: Striking | None = None
        self._waiting: tuple[Turns, object] | None = None
        self._is_asking = False  # what `until` says, which is no part of the story
        self._last_accident_s = 0.0
        self._runs = 0
        self.table = Table(stream(world.seed, "table"), self.on_answer)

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
        """Cause an accident in the next `run`, or in the present one.

        Args:
            kind: see the manual.
            at: how long after `run` has begun, or from now on.
            after: strikes right after the first answer with this text in the story, such as "get".
            program: whom it concerns, of those that are given to `run`; None for the first.
            lasts: how long it lasts, if it ends by itself.
        """
        (kind,) = _checked([kind])
        caused = _Caused(kind, parse_duration(lasts, what="lasts"), parse_timeout(at) or 0, after, program)
        self._caused.append(caused)
        if self._striking is not None:
            self._begin(caused)

    def run(
        self,
        *programs: Callable[[], object],
        until: Callable[[], object] | None = None,
        kinds: Iterable[str] = tuple(KINDS),
        timeout: Timeout = DONE_WITHIN,
    ) -> None:
        """Run programs side by side, each as a process of its own, until all have ended.

        Those that are killed are started again. So are those that end with an error of raftcoord.

        Args:
            programs: functions without arguments, or `async def`.
            until: ends the programs as soon as this returns something true.
            kinds: the accidents that may happen: see the manual.
            timeout: how much simulated time may pass after the last accident.

        Raises:
            NotEnded: the programs have not ended in that time.
            Exception: what a program raised.
        """
        __tracebackhide__ = True
        timeout_s, chosen = parse_duration(timeout, what="timeout"), _checked(kinds)
        if not programs:
            raise ValueError("run takes the programs, such as run(worker, worker)")
        self._runs += 1
        first, names = 100 * self._runs, _names(programs)
        self._programs = [
            ProgramHost(self._world, name, program, number=number, tell=self.tell, on_end=self._look)
            for number, (name, program) in enumerate(zip(names, programs, strict=True), start=first)
        ]
        plan = draw(self.seed, self._runs, len(programs), chosen)
        self._plan = [accident for accident in plan if accident.number not in self._left_out]
        self._striking = Striking(self._world, self._programs, self.tell)
        for host in self._programs:
            host.start()
        for caused in self._caused:
            self._begin(caused)
        self._wait(until, timeout_s)
        self._striking.heal()
        self._striking = None
        self._caused.clear()
        for replica in self._world.replicas.values():
            replica.start_soon()
        for host in self._programs:
            if host.error is not None:
                raise host.error

    def _wait(self, until: Callable[[], object] | None, timeout_s: float) -> None:
        """Wait until all programs have ended, and end them if that is time."""
        __tracebackhide__ = True
        while not all(host.is_done for host in self._programs):
            if any(host.error is not None for host in self._programs) or self._is_enough(until):
                break
            if self._world.scheduler.now > self._last_accident_s + timeout_s:
                raise NotEnded(self._why_late(until, timeout_s))
            pause(LOOK_EVERY_S if until is not None else timeout_s / 10, self._register)
        for host in self._programs:
            if not host.is_done:
                host.end()

    def _is_enough(self, until: Callable[[], object] | None) -> bool:
        self._is_asking = True
        try:
            return until is not None and bool(until())
        finally:
            self._is_asking = False

    def _why_late(self, until: Callable[[], object] | None, timeout_s: float) -> str:
        late = ", ".join(host.name for host in self._programs if not host.is_done)
        if until is not None:
            return f"what `until=` says was not true {timeout_s:g} s after the last accident"
        return (
            f"{late} had not ended {timeout_s:g} s after the last accident: give programs that never end an "
            "`until=`, and slow ones a longer `timeout=`"
        )

    def _register(self, turns: Turns, end: object) -> None:
        self._waiting = turns, end

    def _look(self) -> None:
        """A program has ended: have the test look whether it was the last."""
        if self._waiting is not None:
            (turns, end), self._waiting = self._waiting, None
            turns.process.loop.call_soon(turns.go_on, end)

    # What happens.

    @property
    def idle_s(self) -> float:
        """For how long nothing has happened, and no program runs."""
        if self._striking is not None:
            return 0
        return self._world.scheduler.now - (self._story.lines[-1].at_s if self._story.lines else 0)

    def tell(self, who: str, text: str, is_special: bool = False) -> None:
        """Add something to the story."""
        self._story.tell(self._world.scheduler.now, who, text, is_special=is_special)
        if is_special:
            self._last_accident_s = self._world.scheduler.now

    def _begin(self, caused: _Caused) -> None:
        """Wait for the moment of an accident that the test has ordered."""
        if not caused.after:
            self._world.scheduler.after(caused.at_s, self._strike, caused)

    def _strike(self, caused: _Caused) -> None:
        if self._striking is not None:
            hosts = [host for host in self._programs if host.function is caused.program]
            self._striking.strike(caused.kind, (hosts or self._programs)[0], caused.last_s)

    def _strike_as_planned(self, accident: Accident, host: ProgramHost) -> None:
        if self._striking is not None and not host.is_done:
            self.struck.append(accident.number)
            self._striking.strike_as_planned(accident, host)

    def on_answer(self, process: Process, text: str) -> None:
        """A program is about to learn something: now accidents strike."""
        host = next((host for host in self._programs if host.process is process), None)
        if host is not None or not self._is_asking:
            self.tell(process.name, text)
        if host is None or self._striking is None:
            return
        host.answers += 1
        number = self._programs.index(host) + 1
        for accident in self._plan:
            if (accident.program, accident.answer) == (number, host.answers):
                if accident.delay_s:
                    self._world.scheduler.after(accident.delay_s, self._strike_as_planned, accident, host)
                else:
                    self._strike_as_planned(accident, host)
        for caused in self._caused:
            if caused.after and caused.after in text and caused.program in (None, host.function):
                self._caused.remove(caused)
                self._striking.strike(caused.kind, host, caused.last_s)
                break


def _checked(kinds: Iterable[str]) -> Sequence[str]:
    chosen = [kinds] if isinstance(kinds, str) else list(kinds)
    unknown = [kind for kind in chosen if kind not in KINDS]
    if unknown:
        raise ValueError(f"there is no accident {unknown[0]!r}; there are {', '.join(map(repr, KINDS))}")
    return chosen


def _name_of(program: Callable[[], object]) -> str:
    while isinstance(program, functools.partial):
        program = program.func
    name = getattr(program, "__name__", type(program).__name__)
    return "program" if name == "<lambda>" else name


def _names(programs: Sequence[Callable[[], object]]) -> list[str]:
    """Return a name for each program; those that are there several times have a number."""
    plain = [_name_of(program) for program in programs]
    seen: dict[str, int] = {}
    names = []
    for name in plain:
        seen[name] = seen.get(name, 0) + 1
        names.append(f"{name} {seen[name]}" if plain.count(name) > 1 else name)
    return names
