"""Random steps, of Hypothesis or of a seed, that become entries of the log when they are played.

A step names a client by its place among all that were ever opened, a sequence by how it relates to the last
one, and a number of the store by how long ago it was answered, so that shrinking a list of steps keeps the
rest meaningful.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, TypeAlias

from hypothesis import strategies as st
from hypothesis.strategies import SearchStrategy
from machine_harness import by_leader, entry
from random_operations import (
    KIND_NAMES,
    LOGGED,
    Answered,
    Choose,
    Template,
    any_operation,
    filled_in,
    kind_of,
    weighted,
)

from raftcoord.machine import Applied, Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.queue.operations import Claim, ClaimMany
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.quota import QuotaState
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import ExpireSessions, OpenSession

TTL_MS: Final = 1000
NOBODY: Final = 999_999  # a session that there never is


@dataclass(frozen=True)
class Acked:
    """An `acked` field: all sequences but the last `back` ones, and what is listed, counted back too."""

    back: int
    listed: tuple[int, ...]


@dataclass(frozen=True)
class Act:
    """A new command of a client, or an old sequence again: the same command, `again` places back."""

    client: int
    again: int  # 0: a new command
    acked: Acked
    operation: Template
    after_ms: int  # how much time passed


@dataclass(frozen=True)
class Open:
    """A new session, or the hello of an existing one again."""

    nonce: int


@dataclass(frozen=True)
class Expire:
    """Some sessions end together."""

    clients: tuple[int, ...]


@dataclass(frozen=True)
class Pass:
    """Time passes, with a batch of no commands."""

    milliseconds: int


@dataclass(frozen=True)
class Restore:
    """The machine is replaced by one restored from its snapshot."""


@dataclass(frozen=True)
class Fill:
    """The leader says how full the store is."""

    fullness: QuotaState


Step: TypeAlias = Act | Open | Expire | Pass

# A run uses the objects of one focus, so that a short one meets the states that matter.
Focus: TypeAlias = tuple[str, ...]
FOCUSES: Final[list[Focus]] = [*((kind,) for kind in KIND_NAMES), tuple(KIND_NAMES)]

_STEPS: Final = [Act] * 40 + [Open] * 6 + [Expire, Pass]
_BACKS: Final = [0, 1, 1, 1, 3, 3, 100, 100, 100, 100]
_AGAINS: Final = [0] * 8 + [1, 2, 5]
_AFTERS: Final = [0] * 6 + [1, 7, 20]
_PASSES: Final = [1, 10, 30, 200]


@cache
def _operations_of(focus: Focus) -> list[type[Operation[Any]]]:
    return weighted(operation for operation in LOGGED if kind_of(operation) in (*focus, "session"))


def any_step(choose: Choose, focus: Focus) -> Step:
    """Return a step that uses the objects of a focus only."""
    kind = choose(_STEPS)
    if kind is Open:
        return Open(choose(range(6)))
    if kind is Expire:
        return Expire(tuple(choose(range(4)) for _ in range(choose(range(1, 3)))))
    if kind is Pass:
        return Pass(choose(_PASSES))
    acked = Acked(choose(_BACKS), tuple(choose(range(7)) for _ in range(choose([0, 0, 1, 3]))))
    operation = any_operation(_operations_of(focus), choose)
    return Act(choose(range(4)), choose(_AGAINS), acked, operation, choose(_AFTERS))


@st.composite
def steps_of(draw: st.DrawFn, focus: Focus) -> Step:
    """Return a strategy of such steps."""
    return any_step(lambda options: draw(st.sampled_from(options)), focus)


steps: Final[SearchStrategy[list[Step]]] = st.sampled_from(FOCUSES).flatmap(
    lambda focus: st.lists(steps_of(focus), min_size=15, max_size=60)
)


def focus_of(seed: int) -> Focus:
    """Return one of the focuses, each for as many seeds."""
    return FOCUSES[seed % len(FOCUSES)]


def steps_of_seed(seed: int) -> Iterator[Step]:
    """Yield steps without end, and without Hypothesis."""
    choose = random.Random(seed).choice
    while True:
        yield any_step(choose, focus_of(seed))


class Player:
    """Turns steps into entries of the log, and learns from what they caused."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.clients: list[int] = []  # session ids, those that live first, the last one opened at the head
        self.sent: dict[int, list[Operation[Any]]] = {}  # by session, the first one under sequence 1
        self._numbers: list[tuple[int, int, Operation[Any]]] = []  # number, session, operation that got it
        self._last_number = 0
        self._commands: list[Command[Any]] = []

    def commands_of(self, step: Step) -> list[Command[Any]]:
        """Return the commands of a step: one or none."""
        self._commands = []
        if isinstance(step, Pass):
            self.now_ms += step.milliseconds
        elif isinstance(step, Open):
            nonce = step.nonce.to_bytes(16, "big")
            self._commands = [by_leader(OpenSession(nonce, TTL_MS, f"c{step.nonce}"))]
        elif isinstance(step, Expire):
            self._commands = [by_leader(ExpireSessions([self._session(client) for client in step.clients]))]
        else:
            self._commands = [self._command(step)]
        return self._commands

    def entry_of(self, step: Step) -> bytes:
        """Return the entry of the log that a step becomes."""
        commands = self.commands_of(step)  # time may pass in here
        return entry(self.now_ms, *commands)

    def learn(self, applied: Applied) -> None:
        """Take in what the last entry caused."""
        for view in applied.opened:
            self.clients.insert(0, view.id)
            self.sent[view.id] = []
        for ended in applied.ended:
            self.clients.remove(ended)
            self.clients.append(ended)
        for command, (_, payload) in zip(self._commands, applied.results, strict=True):
            self._note(command.session, command.operation, payload)
        for completed in applied.completed:
            operation = self.sent[completed.session][completed.sequence - 1]
            self._note(completed.session, operation, completed.payload)

    def play(self, machine: Machine, step: Step) -> Applied:
        """Apply a step to a machine; return what it caused."""
        applied = machine.apply_entry(self.entry_of(step))
        self.learn(applied)
        return applied

    def _note(self, session: int, operation: Operation[Any], payload: Any) -> None:
        """Remember the numbers that the store gave out: they only grow, unlike sizes and counts."""
        if isinstance(operation, ClaimMany) and type(payload) is list and type(payload[0]) is list:
            for place, fence, *_ in payload:
                self._note(session, Claim(operation.names[place]), fence)
            return
        for part in payload if type(payload) is list else [payload]:
            if type(part) is int and part > self._last_number:
                self._last_number = part
                self._numbers.append((part, session, operation))

    def _session(self, client: int) -> int:
        return self.clients[client] if client < len(self.clients) else NOBODY

    def _command(self, step: Act) -> Command[Any]:
        self.now_ms += step.after_ms
        session = self._session(step.client)
        sent = self.sent.setdefault(session, [])
        if 0 < step.again <= len(sent):
            sequence = len(sent) + 1 - step.again
        else:
            sent.append(self.resolved(step.operation, session, len(sent) + 1))
            sequence = len(sent)
        acked = max(0, len(sent) - step.acked.back)
        listed = [max(0, len(sent) - back) for back in step.acked.listed]
        return Command(session, sequence, [acked, *listed] if listed else acked, sent[sequence - 1])

    def resolved(self, template: Template, session: int = NOBODY, sequence: int = 1) -> Operation[Any]:
        """Return an operation with the numbers that the store has given out by now."""
        fields = dict(template.fields)
        for name, value in template.fields:
            if isinstance(value, list) and kind_of(template.operation) == "store":
                own = [number for number, holder, _ in self._numbers if holder == session]
                fields[name] = filled_in(value, own[-1] if own else 0)
            if not isinstance(value, Answered):
                continue
            if kind_of(template.operation) == "session":
                fields[name] = max(0, sequence + value.distance - value.back)  # of this client's own commands
                continue
            number, source = self._answered(session, template.operation, value.back)
            fields[name] = max(0, number + value.distance)
            if "name" in fields and hasattr(source, "name"):
                fields["name"] = source.name  # the number is one of that object
        try:
            return template.operation(**fields)
        except ValueError:  # a transaction that would acknowledge one claim twice
            fields = {name: value[:1] if isinstance(value, list) else value for name, value in fields.items()}
            return template.operation(**fields)

    def _answered(self, session: int, operation: type[Operation[Any]], back: int) -> tuple[int, Any]:
        """Return a number that operations of this kind were answered with, the session's own ones first."""
        of_kind = [one for one in self._numbers if kind_of(type(one[2])) == kind_of(operation)]
        found = [one for one in of_kind if one[1] == session] or of_kind
        if not found:
            return 0, None
        taken = found[-1 - back % len(found)]
        if operation.gives_back:
            self._numbers.remove(taken)
        return taken[0], taken[2]


OPENED: Final = [Open(0), Open(1), Open(2)]


def played(log: Iterable[Step]) -> tuple[Machine, Player]:
    """Return a machine that has opened three sessions and taken these steps, and who played them."""
    machine, player = Machine(KINDS), Player()
    for step in [*OPENED, *log]:
        player.play(machine, step)
    return machine, player
