"""Linearizable reads that a follower answers from its own state.

Such a request has the form of every other one, `[sequence, session, operation]`, on a connection without a
session. Its second part names the session for which the client reads.

Invariants:
  1. A read is answered from a state that has every write which was acknowledged before the read came.
  2. What this replica cannot or may not answer, it leaves to the leader at once. It refuses nothing for good.
  3. A read is answered only for a session that lives in this cluster, and was opened with the same token. A
     copy of the cluster does not know that session.
"""

from __future__ import annotations

from typing import Any, Final

from raftcoord.machine import Machine
from raftcoord.objects.limit.operations import Until
from raftcoord.objects.queue.operations import Items
from raftcoord.objects.store.operations import Find, List, TimeOfDay
from raftcoord.objects.topic.operations import Read
from raftcoord.protocol.errors import Code
from raftcoord.protocol.requests import ReceivedRequest
from raftcoord.raft.interface import Engine, Happened
from raftcoord.server.connection import Connection
from raftcoord.server.deferred_work import DeferredWork
from raftcoord.server.judge import Judge
from raftcoord.server.metrics import Metrics
from raftcoord.server.readers import note_read

BY_CLOCK: Final = frozenset({Find, Items, List, TimeOfDay, Until})  # their answers need the leader's clock


class FollowerReads:
    """The reads that wait until this follower may answer them.

    Attributes:
        operations: those that a follower answers.
    """

    def __init__(self, engine: Engine, machine: Machine, judge: Judge, metrics: Metrics) -> None:
        self._engine, self._machine, self._judge, self._metrics = engine, machine, judge, metrics
        self._waiting = DeferredWork(engine.expect_read)
        self.operations = machine.reads - BY_CLOCK

    def __repr__(self) -> str:
        return f"<FollowerReads {self._waiting!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no read waits."""
        return self._waiting.is_at_rest

    def add(self, connection: Connection, request: ReceivedRequest[Any]) -> None:
        """Answer a request of a connection without a session, now or later."""
        sequence = request.sequence
        if not request.operation.is_read or type(request.acked) is not int:
            connection.answer(sequence, Code.MALFORMED, "an observer has no session")
        elif type(request.operation) not in self.operations:
            connection.answer(sequence, Code.UNKNOWN_OPERATION, "only the leader answers this")
        elif not connection.accept(sequence):
            connection.send((sequence, Code.BUSY, "too many requests are unanswered; wait for answers"))
        elif not self._waiting.add(self._answer, connection, request, is_read=True):
            connection.answer(sequence, Code.BUSY, "this replica has too much work; try again later")

    def serve(self, happened: Happened) -> None:
        """Answer those that have ended, and begin others."""
        for works, is_confirmed in happened.follower_reads:
            if is_confirmed:
                self._waiting.run(works)
            else:
                self._waiting.give_up(works, self._leave_to_leader)
        if self._waiting.collected:
            works = self._waiting.take()
            if not self._engine.read_at_follower(works):
                self._waiting.give_up(works, self._leave_to_leader)

    def _leave_to_leader(self, connection: Connection, request: ReceivedRequest[Any]) -> None:
        connection.answer(request.sequence, Code.NOT_LEADER, self._engine.leader_hint())

    def _answer(self, connection: Connection, request: ReceivedRequest[Any]) -> None:
        """Answer a read from the state, which is new enough for it."""
        if connection.closed:
            return
        sequence, session, operation = request.sequence, request.acked, request.operation
        assert isinstance(session, int)  # `add` has checked it
        if self._machine.token_of(session) != connection.bearer:
            self._leave_to_leader(connection, request)
        elif self._judge.lack_for(connection.bearer, operation) is not None:
            connection.answer(sequence, Code.DENIED, "as far as this replica knows: ask the leader")
        elif connection.is_congested:
            connection.answer(sequence, Code.BUSY, "too many answers wait for the client to read them")
        elif (answer := self._machine.query(operation)) is None:
            connection.answer(sequence, Code.WAITING, None)  # only the leader can log that
        else:
            if type(operation) is Read:
                note_read(connection, operation)
            code, payload = answer
            self._metrics.operations[type(operation), code] += 1
            connection.answer_read(sequence, code, payload)
