"""A deterministic world for a few replicas, with simulated time and manual message delivery.

Invariants:
  1. Nothing happens spontaneously: time passes only in `advance`, and messages arrive only in `deliver`.
  2. A link is a FIFO queue. It loses messages only when it is cut or when a test removes them.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.support.manual_replica import OurReplica

Message = dict[str, Any]
Link = tuple[str, str]  # sender, receiver

FAR_S = 1e6
ROUNDS_MAX = 60


class SimClock:
    """A manually advanced clock that also advances by `creep_s` on every read."""

    def __init__(self) -> None:
        self.time_s = 1000.0
        self.creep_s = 0.0

    def now(self) -> float:
        self.time_s += self.creep_s
        return self.time_s


class SimLoop(asyncio.SelectorEventLoop):
    """An event loop whose timers follow a `SimClock`."""

    def __init__(self, clock: SimClock) -> None:
        super().__init__()
        self._clock = clock

    def time(self) -> float:
        return self._clock.time_s


class Fate(Enum):
    """The outcome of a write, as the client sees it."""

    OPEN = "open"
    ACKED = "acknowledged"
    REFUSED = "refused: it will never take effect"
    UNKNOWN = "outcome unknown"


@dataclass
class Write:
    """A client write and all the responses to it."""

    value: bytes
    answers: list[Fate] = field(default_factory=list)

    @property
    def fate(self) -> Fate:
        return self.answers[-1] if self.answers else Fate.OPEN

    @property
    def is_acked(self) -> bool:
        return Fate.ACKED in self.answers


class World:
    """The replicas built by `make`, their links and their shared clock."""

    def __init__(self, names: str, *, make: Callable[[World, str], OurReplica]) -> None:
        self.names = list(names)
        self.clock = SimClock()
        self.loop = SimLoop(self.clock)
        self.links: dict[Link, deque[Message]] = {(a, b): deque() for a in names for b in names if a != b}
        self.down = set(self.links)
        self.sent: Counter[tuple[str, str, str]] = Counter()
        self.holds_elections = True
        self.slow_apply_s = 0.0  # time that the state machine takes to apply one value
        self.on_send: Callable[[str, str, Message], bool] | None = None
        self.replicas = {name: make(self, name) for name in self.names}
        self.alive: set[str] = set()

    def __getitem__(self, name: str) -> OurReplica:
        return self.replicas[name]

    def open(self, *, joined: bool) -> None:
        """Start all replicas, and connect them."""
        for name in self.names:
            self.alive.add(name)
            self.replicas[name].start()
        if joined:
            self.join()
            self.settle(0.5)

    def close(self) -> None:
        """Stop all replicas, whatever their state."""
        try:
            for name in sorted(self.alive):
                self.replicas[name].crash()
            self.drain(20)
        finally:
            self.loop.close()

    # Time.

    def drain(self, turns: int = 12) -> None:
        """Run all ready callbacks without waiting in real time."""

        async def spin() -> None:
            for _ in range(turns):
                await asyncio.sleep(0)

        self.loop.run_until_complete(spin())

    def _hold(self) -> None:
        if self.holds_elections:
            for name in self.alive:
                if not self.replicas[name].is_leader:
                    self.replicas[name].set_election_deadline(self.clock.time_s + FAR_S)

    def advance(self, seconds: float) -> None:
        """Advance the clock without running any replica."""
        self._hold()
        self.clock.time_s += seconds

    def run(self, *names: str) -> None:
        """Run the work that is due on the named replicas (default: all)."""
        self._hold()
        for name in names or sorted(self.alive):
            if name in self.alive:
                self.replicas[name].run()

    # Links.

    def send(self, sender: str, receiver: str, message: Message) -> bool:
        """Queue a copy of a message on the link from `sender` to `receiver`."""
        if (sender, receiver) in self.down or receiver not in self.alive:
            return False
        if self.on_send is not None and not self.on_send(sender, receiver, message):
            return True
        self.sent[sender, receiver, kind_of(message)] += 1
        self.links[sender, receiver].append(message)
        return True

    def join(self, *pairs: str) -> None:
        """Connect pairs such as "AB"; all of them by default."""
        for pair in pairs or [a + b for a in self.names for b in self.names if a < b]:
            a, b = pair[0], pair[1]
            if a in self.alive and b in self.alive and (a, b) in self.down:
                self.down -= {(a, b), (b, a)}
                self.replicas[a].link_up(b)
                self.replicas[b].link_up(a)
                self._hold()

    def cut(self, *pairs: str, noticed: bool = True) -> None:
        """Disconnect pairs such as "AB", and drop their in-flight messages."""
        for pair in pairs:
            a, b = pair[0], pair[1]
            if (a, b) in self.down:
                continue
            self.down |= {(a, b), (b, a)}
            self.links[a, b].clear()
            self.links[b, a].clear()
            if noticed:
                for name, peer in ((a, b), (b, a)):
                    if name in self.alive:
                        self.replicas[name].link_down(peer)
                        self._hold()

    def isolate(self, name: str, *, noticed: bool = True) -> None:
        self.cut(*(name + other for other in self.names if other != name), noticed=noticed)

    def deliver(self, sender: str, receiver: str, count: int | None = None) -> int:
        """Deliver up to `count` messages of one link, in order; return how many."""
        queue, done = self.links[sender, receiver], 0
        while queue and (count is None or done < count):
            message = queue.popleft()
            done += 1
            if receiver in self.alive:
                self.replicas[receiver].receive(sender, message)
        self._hold()
        return done

    def deliver_all(self, among: Iterable[str] | None = None) -> None:
        """Deliver messages until none is in flight between the replicas in `among` (default: all)."""
        names = set(among or self.names)
        for _ in range(ROUNDS_MAX):
            if not sum(self.deliver(a, b) for a, b in sorted(self.links) if {a, b} <= names):
                return

    def settle(self, seconds: float, among: Iterable[str] | None = None, *, step_s: float = 0.11) -> None:
        """Advance time in steps, running every replica and delivering messages within `among`."""
        members = sorted(set(among or self.names))
        for _ in range(int(seconds / step_s) + 1):
            self.advance(step_s)
            self.run(*members)
            self.deliver_all(members)

    # Scripts.

    def crash(self, name: str, *, power: bool = True) -> None:
        """Crash a replica. Messages that it already sent still arrive; messages to it are lost."""
        self.alive.discard(name)
        if power:
            self.replicas[name].crash()
        else:
            self.replicas[name].lose_power()
        for other in self.names:
            if other != name and (name, other) not in self.down:
                self.down |= {(name, other), (other, name)}
                self.links[other, name].clear()
                if other in self.alive:
                    self.replicas[other].link_down(name)
                    self._hold()

    def restart(self, name: str, *peers: str) -> None:
        """Start a crashed replica from its disk and connect it to `peers` (none by default)."""
        self.alive.add(name)
        for other in self.names:
            if other != name:
                self.links[other, name].clear()
                self.links[name, other].clear()
        self.replicas[name].start()
        self._hold()
        for peer in peers:
            self.join(min(name, peer) + max(name, peer))

    def restart_all(self, *, power: bool = True) -> None:
        """Crash and restart all replicas, with or without a power loss."""
        for name in sorted(self.alive):
            self.crash(name, power=power)
        for name in self.names:
            self.restart(name)
        self.join()

    def campaign(self, name: str) -> None:
        """Expire one replica's election timeout, after all replicas have stopped hearing from a leader."""
        self.advance(1.0)
        self.replicas[name].set_election_deadline(self.clock.time_s - 0.01)
        self.replicas[name].run()

    def elect(self, name: str, among: Iterable[str] | None = None) -> None:
        """Elect a replica with the votes of `among` (default: all)."""
        members = set(among or self.names) & self.alive
        self.campaign(name)
        for _ in range(6):
            for voter in sorted(members - {name}):
                self.deliver(name, voter)
                self.deliver(voter, name)
            if self.replicas[name].is_leader:
                break
            self.replicas[name].set_election_deadline(self.clock.time_s - 0.01)
            self.replicas[name].run()
        assert self.replicas[name].is_leader, f"{name} was not elected: {self.replicas[name]!r}"
        self.deliver_all(members)
        self.settle(0.2, members)

    def candidacy(self, name: str, among: Iterable[str]) -> None:
        """Make a replica a candidate, with only its vote requests in flight."""
        self.campaign(name)
        helpers = sorted(set(among) - {name})
        for _ in range(6):
            if any(kind_of(message) == "request_vote" for message in self.links[name, helpers[0]]):
                break
            for helper in helpers:
                self.deliver(name, helper)
                self.deliver(helper, name)
            self.replicas[name].set_election_deadline(self.clock.time_s - 0.01)
            self.replicas[name].run()
        for (sender, _), queue in self.links.items():
            kept = [message for message in queue if sender == name and kind_of(message) == "request_vote"]
            queue.clear()
            queue.extend(kept)

    def write(self, name: str, *values: bytes) -> list[Write]:
        """Propose values at one replica."""
        writes = []
        for value in values:
            write = Write(value)
            self.replicas[name].propose(value, write)
            writes.append(write)
        self.drain()
        return writes

    def leaders(self) -> list[str]:
        return [name for name in sorted(self.alive) if self.replicas[name].is_leader]


def kind_of(message: Message) -> str:
    """Return the type of a message."""
    kind: str = message["body"]["type"]
    return kind


def lost(writes: Iterable[Write], *replicas: OurReplica) -> list[str]:
    """Report acknowledged writes that a replica did not apply."""
    return [
        f"{write.value!r:.20} was acknowledged, {replica.name} applied {len(replica.applied)} without it"
        for replica in replicas
        for write in writes
        if write.is_acked and write.value not in replica.applied
    ]


def diverged(*replicas: OurReplica) -> list[str]:
    """Report replicas whose applied values are not a prefix of the longest sequence."""
    longest = max((replica.applied for replica in replicas), key=len)
    return [
        f"{replica.name} applied {replica.applied!r:.80}, another replica {longest!r:.80}"
        for replica in replicas
        if replica.applied != longest[: len(replica.applied)]
    ]


def body_of(message: Message) -> dict[str, Any]:
    """Return the part of a message that the Raft core reads."""
    body: dict[str, Any] = message["body"]
    return body
