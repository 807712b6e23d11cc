"""Connection-level requests `[id, name, *arguments]`, id < 0, which are about this replica, not the store.

Invariants:
  1. A keep-alive is answered OK only behind a read barrier that was requested after it arrived, and only if
     the session's expiry was not proposed: the client relies on its locks because of that answer.
  2. Whatever shows or changes something is judged first. Only a leader refuses for good, behind a barrier.
  3. No secret that an operator sends gets into a log.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, TypeAlias

from raftcoord.machine import Machine
from raftcoord.protocol.errors import Code, RequestImpossible
from raftcoord.protocol.operation import SEQUENCE_MAX, Operation, name_of
from raftcoord.protocol.permissions import MissingPermission
from raftcoord.protocol.requests import Operations, operation_converter, refusal_of
from raftcoord.raft.interface import Engine, NotLeaderError
from raftcoord.server.admin.dispatch import FREQUENT, AdminApi, checked_arguments
from raftcoord.server.api.read_barrier import ReadBarrier
from raftcoord.server.api.reads import Reads, Subscribers, readers_of
from raftcoord.server.auth.audit import loggable
from raftcoord.server.auth.authorizer import KNOWS_NOTHING, Authorizer
from raftcoord.server.leader.session_expiry import SessionExpirer
from raftcoord.server.net.connection import (
    TOO_MANY_REQUESTS,
    TOO_MUCH_WORK,
    Connection,
    ConnectionState,
    ProtocolViolation,
    shown,
)
from raftcoord.server.net.connection_table import Connections
from raftcoord.server.proposals.batcher import Batcher
from raftcoord.storage.errors import FatalError

logger = logging.getLogger(__name__)

TASKS_MAX: Final = 16  # requests of operators that are under way

_AnswerRead: TypeAlias = Callable[[Connection, int, Any], None]


class Control:
    """Answers connection-level requests.

    Args:
        status: returns the map that answers a status request.
        operators: the requests that take a while.
    """

    def __init__(
        self,
        *,
        engine: Engine,
        machine: Machine,
        batcher: Batcher,
        connections: Connections,
        barrier: ReadBarrier,
        session_clock: SessionExpirer,
        reads: Reads,
        subscribers: Subscribers,
        status: Callable[[], dict[str, Any]],
        operators: AdminApi,
        judge: Authorizer,
    ) -> None:
        self._engine = engine
        self._machine = machine
        self._batcher = batcher
        self._connections = connections
        self._barrier = barrier
        self._session_clock = session_clock
        # By request name: the operations that the request may carry, and the method that answers them.
        self._reads: Mapping[str, tuple[Operations, _AnswerRead]] = {
            "follow": (machine.followed, subscribers.add),
            "look": (machine.reads, reads.look),
        }
        self._status = status
        self._operators = operators
        self._judge = judge
        self._tasks: dict[asyncio.Task[Code], None] = {}  # slow requests run in the background
        self._doubted: dict[tuple[Connection, int], None] = {}  # requests that the leader is about to refuse
        self._is_stopping = False
        self._requests: dict[str, tuple[Callable[..., None], int]] = {  # with the number of arguments
            "keep_alive": (self._keep_alive, 0),
            "status": (self._answer_status, 0),
            "rights": (self._answer_rights, 0),
            "subscribers": (self._answer_subscribers, 0),
            **{name: (functools.partial(self._read, name), 1) for name in self._reads},
        }

    def __repr__(self) -> str:
        return f"<Control tasks={len(self._tasks)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing that an operator asked for is under way."""
        return not (self._tasks or self._doubted) and self._operators.is_at_rest

    async def cancel(self) -> None:
        """Cancel the requests that run in the background, close what they opened, and take no others."""
        self._is_stopping = True
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._operators.stop()

    def handle(self, connection: Connection, message: list[Any]) -> None:
        """Handle a request whose id is not above 0."""
        identifier, name = message[0], message[1]
        if not -SEQUENCE_MAX <= identifier < 0:
            raise ProtocolViolation("request", "the id of a request is out of range")
        arguments = message[2:]
        row = self._requests.get(name) if type(name) is str else None
        if row is None:
            self._operate(connection, identifier, name, arguments)
            return
        function, argument_count = row
        if len(arguments) != argument_count:
            connection.answer(identifier, Code.MALFORMED, f"{name} takes {argument_count} arguments")
        elif not connection.accept(identifier):
            connection.send((identifier, Code.BUSY, TOO_MANY_REQUESTS))
        else:
            function(connection, identifier, *arguments)

    def _keep_alive(self, connection: Connection, identifier: int) -> None:
        """Renew the session, after a round of heartbeats. Answers with the addresses of all replicas, or None
        if the client knows them; SESSION_LOST.
        """
        if connection.state is not ConnectionState.SESSION:
            connection.answer(identifier, Code.MALFORMED, "an observer has no session")
        elif not self._barrier.add(self._answer_keep_alive, connection, identifier):
            connection.answer(identifier, Code.BUSY, TOO_MUCH_WORK)

    def _answer_keep_alive(self, connection: Connection, identifier: int) -> None:
        """Answer a keep-alive; behind a barrier only."""
        if connection.state is not ConnectionState.SESSION:
            return
        if self._session_clock.alive(connection.session) is not None:
            connection.answer_first(identifier, Code.OK, self._news_of_replicas(connection))
        else:
            connection.answer(identifier, Code.SESSION_LOST, "the session is expiring")

    def _news_of_replicas(self, connection: Connection) -> list[str] | None:
        """Return where all replicas are, unless the client knows that: it may outlive those that it knows."""
        replicas = self._engine.client_addresses()
        if replicas == connection.told_replicas:
            return None
        connection.told_replicas = replicas
        return list(replicas)

    def _answer_status(self, connection: Connection, identifier: int) -> None:
        """Describe this replica."""
        connection.answer(identifier, Code.OK, self._status())

    def _answer_rights(self, connection: Connection, identifier: int) -> None:
        """Return [reads, writes, admin]: what the token of the asker permits, as this replica knows it."""
        connection.answer(identifier, Code.OK, self._judge.rights_in_force(connection.bearer))

    def _answer_subscribers(self, connection: Connection, identifier: int) -> None:
        """Return [[behind, topic, who], …]: how many messages each subscriber here has not asked for yet."""
        readers = readers_of(self._connections, self._machine, self._judge, connection.bearer)
        connection.answer(identifier, Code.OK, readers)

    def _read(self, name: str, connection: Connection, identifier: int, read: Any) -> None:
        """Answer a read from the state of this replica. `look` answers with [age in milliseconds, answer],
        also without a leader; the age is None if it is unknown. `follow` waits for a message of a topic.
        """
        operations, answer = self._reads[name]
        refusal = refusal_of(read, operations)
        if refusal is not None:
            connection.answer(identifier, *refusal)
        elif connection.is_congested:
            connection.answer(identifier, Code.BUSY, "too many answers wait for the client to read them")
        elif self._judge.may_be_removed(connection.bearer, self._engine.age_s):
            connection.answer(identifier, Code.BUSY, f"this replica {KNOWS_NOTHING}")
        else:
            operation = operation_converter(operations)(read)
            if self._judge.lack_for(connection.bearer, operation) is None:
                answer(connection, identifier, operation)
            else:
                self._doubt(functools.partial(self._refuse_read, answer), connection, (identifier, operation))

    def _doubt(
        self, refuse: Callable[[Connection, Any], None], connection: Connection, request: tuple[int, Any]
    ) -> None:
        """The token permits too little, as far as this replica knows: let the leader say so."""
        identifier, _ = request

        def settle(connection: Connection, request: Any) -> None:
            self._doubted.pop((connection, identifier), None)  # a client may use a number twice
            refuse(connection, request)

        if not self._batcher.is_leading:
            connection.answer(identifier, Code.NOT_LEADER, self._engine.leader_hint())
        elif self._barrier.add(settle, connection, request):
            self._doubted[connection, identifier] = None
        else:
            connection.answer(identifier, Code.BUSY, TOO_MUCH_WORK)

    def promote(self) -> None:
        """Do nothing: a term starts with no pending denials."""

    def demote(self) -> None:
        """Nothing runs behind a barrier any more: leave it to the next leader to refuse."""
        doubted, self._doubted = self._doubted, {}
        for connection, identifier in doubted:
            connection.answer(identifier, Code.NOT_LEADER, self._engine.leader_hint())

    def _refuse_read(
        self, answer: _AnswerRead, connection: Connection, request: tuple[int, Operation[Any]]
    ) -> None:
        """Refuse a read; behind a barrier only."""
        identifier, operation = request
        lack = self._judge.lack_for(connection.bearer, operation)
        if lack is not None:
            self._refuse(connection, identifier, name_of(type(operation)), lack)
        elif not connection.closed:
            answer(connection, identifier, operation)

    def _refuse_operator(self, connection: Connection, request: tuple[int, str]) -> None:
        """Refuse what an operator asks for; behind a barrier only."""
        identifier, name = request
        lack = self._judge.lack_to_administer(connection.bearer, proven=name in self._operators.guarded)
        if lack is not None:
            self._refuse(connection, identifier, name, lack)
        else:
            connection.answer(identifier, Code.BUSY, "the token permits it now: repeat the request")

    def _refuse(self, connection: Connection, identifier: int, what: str, lack: MissingPermission) -> None:
        self._judge.audit.refused(connection.bearer, connection.peer, what, lack.option)
        connection.answer(identifier, Code.DENIED, lack.text(connection.bearer))

    def _operate(self, connection: Connection, identifier: int, name: Any, arguments: list[Any]) -> None:
        """Begin what an operator asks for, and answer when it is done."""
        request = self._operators.requests.get(name) if type(name) is str else None
        if request is None:
            connection.answer(identifier, Code.UNKNOWN_OPERATION, f"unknown request {shown(name)}")
            return
        try:
            checked = checked_arguments(request, arguments, connection)
        except ValueError as error:
            connection.answer(identifier, Code.MALFORMED, f"{name}: {error}")
            return
        if self._is_stopping:
            connection.answer(identifier, Code.SHUTTING_DOWN, "this replica is stopping: ask another one")
            return
        if len(self._tasks) >= TASKS_MAX or not connection.accept(identifier):
            connection.answer(identifier, Code.BUSY, "too many such requests are running; try again later")
            return
        if self._judge.lack_to_administer(connection.bearer, proven=name in self._operators.guarded):
            self._doubt(self._refuse_operator, connection, (identifier, name))
            return
        level, shown_arguments = logging.DEBUG if name in FREQUENT else logging.INFO, loggable(arguments)
        logger.log(
            level, "operator_request name=%s arguments=%.200r peer=%s", name, shown_arguments, connection.peer
        )
        work = self._answer_with(connection, identifier, request(**checked))
        if name not in FREQUENT:
            work = self._noting(connection, name, arguments, work)
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(lambda task: self._tasks.pop(task, None))

    async def _answer_with(
        self, connection: Connection, identifier: int, work: Coroutine[Any, Any, Any]
    ) -> Code:
        """Answer with what the work returns; return the code of the answer."""
        code, payload = Code.OK, None
        try:
            payload = await work
        except NotLeaderError:
            code, payload = Code.NOT_LEADER, self._engine.leader_hint()
        except ValueError as error:
            code, payload = Code.MALFORMED, str(error)
        except RequestImpossible as error:
            code, payload = Code.REFUSED, str(error)
        except FatalError as error:
            code, payload = Code.SHUTTING_DOWN, str(error)
        connection.answer(identifier, code, payload)
        return code

    async def _noting(
        self, connection: Connection, name: str, arguments: list[Any], work: Coroutine[Any, Any, Code]
    ) -> Code:
        """Put the request, and what became of it, into the audit log."""
        outcome = "ended with the connection or the replica"
        try:
            code = await work
            outcome = code.name.lower()
            return code
        finally:
            self._judge.audit.asked(connection.bearer, connection.peer, name, arguments, outcome)
