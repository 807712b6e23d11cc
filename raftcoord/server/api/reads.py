"""All reads of clients: which replica answers one, when, and from how new a state.

    request             who answers   when                                the state is
    of a session        the leader    behind a barrier                    linearizable    `Reads.at_leader`
    without a session   a follower    once it has applied what it must    linearizable    `Reads.at_follower`
    look (for people)   any replica   at once, also without a leader      of a told age   `Reads.look`
    follow              any replica   with news, or after a time          final           `Subscribers.add`

`raft/read_index.py` decides when a state is new enough; meanwhile reads wait in `read_barrier.py`. A request
at a follower has the form of every other one, and names in place of `acked` the session for which it reads.

A topic only grows, and applied messages are final. A subscriber sends its offset, and so gets the right
messages from every replica. From a replica that lags, they only come later. Nothing in the log says how far a
subscriber has read: its connection notes the offsets that it asks for.

Invariants:
  1. A linearizable read is answered from a state that has every write which was acknowledged before it came.
  2. What a follower cannot or may not answer, it leaves to the leader at once. It refuses nothing for good.
  3. A follower answers a read only for a session that lives in this cluster, and was opened with the same
     token. A copy of the cluster does not know that session.
  4. Subscribers are sent only messages that are committed and applied here.
  5. A subscriber is answered within `FOLLOW_HOLD_S`. If this replica has lost its leader, or is behind the
     subscriber all that time, the answer is NOT_LEADER: the subscriber then tries another replica.
  6. The number of waiting subscribers is bounded, for each connection and for all. They end with their
     connection. A token does not get more of them than it leaves free for others.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import astuple

from raftcoord.machine import Machine
from raftcoord.machine.outcome import BEHIND, Result
from raftcoord.objects.limit.operations import Until
from raftcoord.objects.queue.operations import Items
from raftcoord.objects.store.operations import Changes, Find, List, TimeOfDay
from raftcoord.objects.topic.operations import Read, Status
from raftcoord.protocol.errors import Code
from raftcoord.protocol.folders import folder_key, folders_of
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.requests import FOLLOW_HOLD_S, ReceivedRequest
from raftcoord.raft.interface import Engine, TurnEvents
from raftcoord.server.api.read_barrier import ReadBarrier
from raftcoord.server.auth.authorizer import Authorizer
from raftcoord.server.metrics import Metrics
from raftcoord.server.net.connection import TOO_MANY_REQUESTS, TOO_MUCH_WORK, Connection, ConnectionState

BY_CLOCK: Final = frozenset({Find, Items, List, TimeOfDay, Until})  # their answers need the leader's clock
WAITS_MAX: Final = 10_000  # of one connection
WAITS_IN_ALL_MAX: Final = 200_000
TOPICS_MAX: Final = 100  # that are noted of one connection
CONNECTIONS_MAX: Final = 10_000  # that are looked at
READERS_MAX: Final = 1000  # in one answer

_NOTHING: Final[Result] = (int(Code.EMPTY), None)
_GO_ELSEWHERE: Final[Result] = (int(Code.NOT_LEADER), None)
_TOO_MANY: Final[Result] = (int(Code.BUSY), "this replica has too many subscribers; try another one")
_CONGESTED: Final[Result] = (int(Code.BUSY), "too many answers wait for the client to read them")


class Reads:
    """Reads that are answered once.

    Attributes:
        waiting: those that wait until this follower may answer them.
    """

    def __init__(self, engine: Engine, machine: Machine, judge: Authorizer, metrics: Metrics) -> None:
        self._engine, self._machine, self._judge, self._metrics = engine, machine, judge, metrics
        self._at_followers = machine.reads - BY_CLOCK
        self.waiting = ReadBarrier(engine.expect_read)

    def __repr__(self) -> str:
        return f"<Reads {self.waiting!r}>"

    def at_leader(
        self, log: Callable[[Connection, Any], None], connection: Connection, request: ReceivedRequest[Any]
    ) -> None:
        """Answer a read of a session; behind a barrier only. If it waits for a change, it goes to `log`."""
        if connection.state is not ConnectionState.SESSION:
            return
        if self._judge.is_needed and self._judge.has_lost_right(connection.bearer, request.operation):
            return  # the client is told that its session has ended
        if not self._answer(connection, request):
            log(connection, request)

    def _answer(self, connection: Connection, request: ReceivedRequest[Any]) -> bool:
        """Answer a read from the state, which is new enough for it. Return False if it has no answer yet."""
        operation = request.operation
        if connection.is_congested:
            connection.answer(request.sequence, *_CONGESTED)
            return True
        if type(operation) is Read:
            _note_offset(connection, operation)
        answer = self._machine.query(operation)
        if answer is None:
            return False
        code, payload = answer
        self._metrics.operations[type(operation), code] += 1
        connection.answer_read(request.sequence, code, payload)
        return True

    def at_follower(self, connection: Connection, request: ReceivedRequest[Any]) -> None:
        """Answer a request of a connection without a session, now or later."""
        sequence = request.sequence
        if not request.operation.is_read or type(request.acked) is not int:
            connection.answer(sequence, Code.MALFORMED, "an observer has no session")
        elif type(request.operation) not in self._at_followers:
            connection.answer(sequence, Code.UNKNOWN_OPERATION, "only the leader answers this")
        elif not connection.accept(sequence):
            connection.send((sequence, Code.BUSY, TOO_MANY_REQUESTS))
        elif not self.waiting.add(self._answer_as_follower, connection, request, is_read=True):
            connection.answer(sequence, Code.BUSY, TOO_MUCH_WORK)

    def serve(self, happened: TurnEvents) -> None:
        """Answer the reads at this follower that have ended, and begin others."""
        for works, is_confirmed in happened.follower_reads:
            if is_confirmed:
                self.waiting.run(works)
            else:
                self.waiting.give_up(works, self._leave_to_leader)
        if self.waiting.collected:
            works = self.waiting.take()
            if not self._engine.read_at_follower(works):
                self.waiting.give_up(works, self._leave_to_leader)

    def _leave_to_leader(self, connection: Connection, request: ReceivedRequest[Any]) -> None:
        connection.answer(request.sequence, Code.NOT_LEADER, self._engine.leader_hint())

    def _answer_as_follower(self, connection: Connection, request: ReceivedRequest[Any]) -> None:
        if connection.closed:
            return
        assert isinstance(request.acked, int)  # `at_follower` has checked it
        if self._machine.token_of(request.acked) != connection.bearer:
            self._leave_to_leader(connection, request)
        elif self._judge.lack_for(connection.bearer, request.operation) is not None:
            connection.answer(request.sequence, Code.DENIED, "as far as this replica knows: ask the leader")
        elif not self._answer(connection, request):
            connection.answer(request.sequence, Code.WAITING, None)  # only the leader can log that

    def look(self, connection: Connection, identifier: int, operation: Any) -> None:
        """Answer a checked request with [age in milliseconds, or None if that is unknown; its answer]."""
        code, payload = self._machine.query(operation) or _NOTHING
        self._metrics.operations[type(operation), code] += 1
        if code == Code.OK:
            age_s = self._engine.age_s
            payload = [None if age_s is None else round(age_s * 1000), payload]
        connection.answer_read(identifier, code, payload)


class _Wait(msgspec.Struct, eq=False):
    """A request that waits for a message. `until` is in seconds of the event loop."""

    connection: Connection
    identifier: int
    operation: Any
    until: float


class Subscribers:
    """The waiting requests of one replica.

    Args:
        in_touch: returns whether this replica leads, or hears its leader.
    """

    __slots__ = (
        "_by_connection",
        "_by_name",
        "_in_touch",
        "_machine",
        "_metrics",
        "_of_tokens",
        "_timer",
        "_waits",
        "_watches",
    )

    def __init__(
        self,
        *,
        machine: Machine,
        in_touch: Callable[[], bool],
        metrics: Metrics,
    ) -> None:
        self._machine = machine
        self._in_touch = in_touch
        self._metrics = metrics
        # In the order in which they time out: all wait for the same time.
        self._waits: OrderedDict[_Wait, None] = OrderedDict()
        self._by_name: dict[bytes, dict[_Wait, None]] = {}
        self._by_connection: dict[Connection, dict[int, _Wait]] = {}
        self._of_tokens: Counter[str] = Counter()  # how many of `_waits`
        self._watches = 0  # requests for changes in folders
        self._timer: asyncio.TimerHandle | None = None

    def __repr__(self) -> str:
        return f"<Subscribers waiting={len(self._waits)} topics={len(self._by_name)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no request waits."""
        return not (self._waits or self._by_name or self._by_connection)

    def add(self, connection: Connection, identifier: int, operation: Any) -> None:
        """Answer a checked request, now or when there is a message."""
        if isinstance(operation, Read):
            _note_offset(connection, operation)
        waits = self._by_connection.get(connection, {})
        answer = self._machine.follow(operation) if self._in_touch() else _GO_ELSEWHERE
        if answer is BEHIND:
            answer = None  # this replica may catch up
        if identifier in waits:
            answer = int(Code.MALFORMED), "a request with this id waits already"
        elif answer is None and not (len(waits) < WAITS_MAX and self._has_room_for(connection.bearer)):
            answer = _TOO_MANY
        if answer is not None:
            self._answer(connection, identifier, operation, answer)
            return
        until = asyncio.get_running_loop().time() + FOLLOW_HOLD_S
        wait = _Wait(connection, identifier, operation, until)
        connection.set_aside(identifier)
        self._waits[wait] = None
        self._of_tokens[connection.bearer] += 1
        self._by_name.setdefault(_name_of(operation), {})[wait] = None
        self._watches += isinstance(operation, Changes)
        self._by_connection.setdefault(connection, {})[identifier] = wait
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_at(until, self._end)

    def _has_room_for(self, bearer: str) -> bool:
        free = WAITS_IN_ALL_MAX - len(self._waits)
        return free > (self._of_tokens[bearer] if bearer else 0)

    def forget(self, connection: Connection) -> None:
        """A connection has ended: forget its requests."""
        for wait in list(self._by_connection.get(connection, {}).values()):
            self._remove(wait)

    def restored(self) -> None:
        """The whole state was replaced: any topic may have new messages, or may be deleted."""
        self.changed(list(self._by_name))

    def changed(self, names: Iterable[bytes]) -> None:
        """Answer requests: these topics have new messages, or were deleted, or these variables changed."""
        if not self._waits:
            return
        names = dict.fromkeys(names)
        if self._watches:
            names = dict.fromkeys([*names, *(folder for name in names for folder in folders_of(name))])
        for name in names:
            answers: dict[Any, Result | None] = {}  # most requests are equal
            for wait in list(self._by_name.get(name, ())):
                operation = wait.operation
                question = type(operation), astuple(operation)
                if question not in answers:
                    answers[question] = self._machine.follow(operation)
                answer = answers[question]
                if answer is not None and answer is not BEHIND:
                    self._remove(wait)
                    answer = _CONGESTED if wait.connection.is_congested else answer
                    self._answer(wait.connection, wait.identifier, operation, answer)

    def clear(self) -> None:
        """Forget everything: the connections are being closed."""
        for waits in (self._waits, self._by_name, self._by_connection, self._of_tokens):
            waits.clear()
        self._watches = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _end(self) -> None:
        """Answer requests that have timed out."""
        loop, in_touch = asyncio.get_running_loop(), self._in_touch()
        self._timer = None
        while self._waits:
            wait = next(iter(self._waits))
            if wait.until > loop.time():
                self._timer = loop.call_at(wait.until, self._end)
                return
            self._remove(wait)
            is_fresh = in_touch and self._machine.follow(wait.operation) is not BEHIND
            nothing = self._machine.query(wait.operation) or _NOTHING
            answer = nothing if is_fresh else _GO_ELSEWHERE
            self._answer(wait.connection, wait.identifier, wait.operation, answer)

    def _remove(self, wait: _Wait) -> None:
        del self._waits[wait]
        self._of_tokens[wait.connection.bearer] -= 1
        _drop(self._by_name, _name_of(wait.operation), wait)
        self._watches -= isinstance(wait.operation, Changes)
        _drop(self._by_connection, wait.connection, wait.identifier)

    def _answer(
        self, connection: Connection, identifier: int, operation: Operation[Any], answer: Result
    ) -> None:
        code, payload = answer
        self._metrics.operations[type(operation), code] += 1
        connection.answer_read(identifier, code, payload)


def _name_of(operation: Any) -> bytes:
    """Return the name of the topic, or the key of the folder, that a request is about."""
    if isinstance(operation, Changes):
        return folder_key(operation.namespace, operation.prefix)
    name: bytes = operation.name
    return name


def _drop(table: dict[Any, dict[Any, Any]], key: object, item: object) -> None:
    entries = table[key]
    del entries[item]
    if not entries:
        del table[key]


class Reader(NamedTuple):
    """A subscriber of a topic.

    Attributes:
        behind: how many messages it had not asked for yet, at most.
    """

    behind: int
    topic: bytes
    who: str


def _note_offset(connection: Connection, operation: Read) -> None:
    """A subscriber asks for messages, and so has those before them."""
    offsets = connection.offsets
    if operation.name in offsets or len(offsets) < TOPICS_MAX:
        offsets[operation.name] = operation.offset


def readers_of(
    connections: Iterable[Connection], machine: Machine, judge: Authorizer, bearer: str
) -> list[Reader]:
    """Return the subscribers of the topics that somebody may read, those that are most behind first."""
    topics: dict[bytes, tuple[int, int] | None] = {}  # next offset, and messages
    rights = judge.rights_in_force(bearer)
    found = []
    for connection in islice(connections, CONNECTIONS_MAX):
        for name, offset in connection.offsets.items():
            if name not in topics:
                may_read = rights.lack_for(Status(name)) is None
                topics[name] = _end_of(machine, name) if may_read else None
            if (end := topics[name]) is not None:
                behind = max(0, min(end[0] - offset, end[1]))
                found.append(Reader(behind, name, connection.who or connection.host))
    return sorted(found, reverse=True)[:READERS_MAX]


def _end_of(machine: Machine, name: bytes) -> tuple[int, int] | None:
    status: Any = machine.query(Status(name))
    entries: Any = machine.query(Find([name]))
    lengths = [entry.length for entry in entries[1] if entry.kind == "topics"]
    return (status[1][1], lengths[0]) if lengths else None
