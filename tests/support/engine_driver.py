"""Drives an engine without a frontend: runs its turns and completes proposals and reads."""

import asyncio
from collections.abc import Callable

from raftcoord.raft.interface import Engine, TurnEvents
from raftcoord.raft.turns import Turns
from tests.support.manual_world import Fate


class EngineUser:
    """Drives one engine.

    `ready_terms` lists the terms in which it became a ready leader. `events` records those leaderships, their
    ends and installed snapshots, in order.
    """

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.turns = Turns(engine, self._serve)
        self.ready_terms: list[int] = []
        self.events: list[str] = []
        self.failures: list[BaseException] = []
        self._new_writes: list[tuple[bytes, Callable[[Fate], object]]] = []
        self._new_reads: list[Callable[[bool], object]] = []
        self._writes: list[Callable[[Fate], object]] = []  # accepted, outcome pending
        self._reads: list[Callable[[bool], object]] = []

    def __repr__(self) -> str:
        return f"<EngineUser events={self.events} writes={len(self._writes)} {self.engine!r}>"

    async def start(self) -> None:
        """Start the engine."""
        await self.engine.start(self.turns.request_turn)

    def propose(self, payload: bytes, answer: Callable[[Fate], object]) -> None:
        """Propose an entry in the next turn. `answer` is called once with the outcome."""
        self._new_writes.append((payload, answer))
        self.turns.request_turn()

    def read(self, answer: Callable[[bool], object]) -> None:
        """Request a read barrier. `answer` is called with whether the state machine may be read."""
        self._new_reads.append(answer)
        self.turns.request_turn()

    async def outcome(self, payload: bytes) -> Fate:
        """Propose an entry and return its outcome."""
        done: asyncio.Future[Fate] = asyncio.get_running_loop().create_future()
        self.propose(payload, done.set_result)
        return await asyncio.wait_for(done, 10)

    async def barrier(self) -> bool:
        """Return whether a read is linearizable."""
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.read(done.set_result)
        return await asyncio.wait_for(done, 10)

    def _serve(self, happened: TurnEvents) -> None:
        if happened.leadership_lost:
            self.events.append("lost")
            writes, self._writes = self._writes, []
            reads, self._reads = self._reads, []
            for write in writes:
                write(Fate.UNKNOWN)
            for read in reads:
                read(False)
        if happened.restored:
            self.events.append("restored")
        for _, token in happened.applied:
            if token is not None:
                self._writes.remove(token)
                token(Fate.ACKED)
        for token in happened.reads:
            self._reads.remove(token)
            token(True)
        if happened.ready_term:
            self.ready_terms.append(happened.ready_term)
            self.events.append(f"ready {happened.ready_term}")
        if happened.failure is not None:
            self.failures.append(happened.failure)
        self._propose_new()

    def _propose_new(self) -> None:
        new_writes, self._new_writes = self._new_writes, []
        for payload, write in new_writes:
            if self.engine.propose([payload], write):
                self._writes.append(write)
            else:
                write(Fate.REFUSED)
        new_reads, self._new_reads = self._new_reads, []
        for read in new_reads:
            if self.engine.read_barrier(read):
                self._reads.append(read)
            else:
                read(False)
