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
from raftcoord.protocol.requests import Operations, operation_converter, validate_operation
from raftcoord.raft.interface import Engine, NotLeaderError
from raftcoord.server.admin.dispatch import READ_ONLY_REQUESTS, AdminApi, validate_arguments
from raftcoord.server.api.read_barrier import ReadBarrier
from raftcoord.server.api.reads import Reads, Subscribers, subscriber_lags_of
from raftcoord.server.auth.audit import redact_arguments
from raftcoord.server.auth.authorizer import NO_AUTH_STATE, Authorizer
from raftcoord.server.leader.session_expiry import SessionExpirer
from raftcoord.server.net.connection import (
    TOO_MANY_REQUESTS,
    TOO_MUCH_WORK,
    Connection,
    ConnectionState,
    ProtocolViolation,
    short_repr,
)
from raftcoord.server.net.connection_table import Connections
from raftcoord.server.proposals.batcher import Batcher
from raftcoord.storage.errors import FatalError

logger = logging.getLogger(__name__)

ADMIN_TASKS_MAX: Final = 16  # requests of operators that are under way

_ReadHandler: TypeAlias = Callable[[Connection, int, Any], None]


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
        session_expirer: SessionExpirer,
        reads: Reads,
        subscribers: Subscribers,
        status: Callable[[], dict[str, Any]],
        admin: AdminApi,
        authorizer: Authorizer,
    ) -> None:
        self._engine = engine
        self._machine = machine
        self._batcher = batcher
        self._connections = connections
        self._barrier = barrier
        self._session_expirer = session_expirer
        # By request name: the operations that the request may carry, and the method that answers them.
        self._reads: Mapping[str, tuple[Operations, _ReadHandler]] = {
            "follow": (machine.follower_operations, subscribers.add),
            "look": (machine.read_operations, reads.stale_read),
        }
        self._status = status
        self._admin = admin
        self._authorizer = authorizer
        self._tasks: dict[asyncio.Task[Code], None] = {}  # slow requests run in the background
        self._pending_denials: dict[
            tuple[Connection, int], None
        ] = {}  # requests that the leader is about to refuse
        self._is_stopping = False
        self._requests: dict[str, tuple[Callable[..., None], int]] = {  # with the number of arguments
            "keep_alive": (self._handle_keep_alive, 0),
            "status": (self._handle_status, 0),
            "rights": (self._handle_rights, 0),
            "subscribers": (self._handle_subscribers, 0),
            **{name: (functools.partial(self._handle_read, name), 1) for name in self._reads},
        }

    def __repr__(self) -> str:
        return f"<Control tasks={len(self._tasks)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing that an operator asked for is under way."""
        return not (self._tasks or self._pending_denials) and self._admin.is_at_rest

    async def cancel(self) -> None:
        """Cancel the requests that run in the background, close what they opened, and take no others."""
        self._is_stopping = True
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._admin.stop()

    def handle(self, connection: Connection, message: list[Any]) -> None:
        """Handle a request whose id is not above 0."""
        request_id, name = message[0], message[1]
        if not -SEQUENCE_MAX <= request_id < 0:
            raise ProtocolViolation("request", "the id of a request is out of range")
        arguments = message[2:]
        row = self._requests.get(name) if type(name) is str else None
        if row is None:
            self._handle_admin_request(connection, request_id, name, arguments)
            return
        function, argument_count = row
        if len(arguments) != argument_count:
            connection.respond(request_id, Code.MALFORMED, f"{name} takes {argument_count} arguments")
        elif not connection.admit_request(request_id):
            connection.send((request_id, Code.BUSY, TOO_MANY_REQUESTS))
        else:
            function(connection, request_id, *arguments)

    def _handle_keep_alive(self, connection: Connection, request_id: int) -> None:
        """Renew the session, after a round of heartbeats. Answers with the addresses of all replicas, or None
        if the client knows them; SESSION_LOST.
        """
        if connection.state is not ConnectionState.SESSION:
            connection.respond(request_id, Code.MALFORMED, "an observer has no session")
        elif not self._barrier.add(self._finish_keep_alive, connection, request_id):
            connection.respond(request_id, Code.BUSY, TOO_MUCH_WORK)

    def _finish_keep_alive(self, connection: Connection, request_id: int) -> None:
        """Answer a keep-alive; behind a barrier only."""
        if connection.state is not ConnectionState.SESSION:
            return
        if self._session_expirer.find_live(connection.session) is not None:
            connection.respond_first(request_id, Code.OK, self._replica_list_update(connection))
        else:
            connection.respond(request_id, Code.SESSION_LOST, "the session is expiring")

    def _replica_list_update(self, connection: Connection) -> list[str] | None:
        """Return where all replicas are, unless the client knows that: it may outlive those that it knows."""
        replicas = self._engine.client_addresses()
        if replicas == connection.announced_replicas:
            return None
        connection.announced_replicas = replicas
        return list(replicas)

    def _handle_status(self, connection: Connection, request_id: int) -> None:
        """Describe this replica."""
        connection.respond(request_id, Code.OK, self._status())

    def _handle_rights(self, connection: Connection, request_id: int) -> None:
        """Return [reads, writes, admin]: what the token of the asker permits, as this replica knows it."""
        connection.respond(request_id, Code.OK, self._authorizer.effective_permissions(connection.principal))

    def _handle_subscribers(self, connection: Connection, request_id: int) -> None:
        """Return [[behind, topic, who], …]: how many messages each subscriber here has not asked for yet."""
        subscriber_lags = subscriber_lags_of(
            self._connections, self._machine, self._authorizer, connection.principal
        )
        connection.respond(request_id, Code.OK, subscriber_lags)

    def _handle_read(self, name: str, connection: Connection, request_id: int, read: Any) -> None:
        """Answer a read from the state of this replica. `look` answers with [age in milliseconds, answer],
        also without a leader; the age is None if it is unknown. `follow` waits for a message of a topic.
        """
        operations, handler = self._reads[name]
        rejection = validate_operation(read, operations)
        if rejection is not None:
            connection.respond(request_id, *rejection)
        elif connection.is_congested:
            connection.respond(request_id, Code.BUSY, "too many answers wait for the client to read them")
        elif self._authorizer.may_be_revoked(connection.principal, self._engine.staleness_s):
            connection.respond(request_id, Code.BUSY, f"this replica {NO_AUTH_STATE}")
        else:
            operation = operation_converter(operations)(read)
            if self._authorizer.missing_permission(connection.principal, operation) is None:
                handler(connection, request_id, operation)
            else:
                self._defer_denial(
                    functools.partial(self._deny_read, handler), connection, (request_id, operation)
                )

    def _defer_denial(
        self, deny: Callable[[Connection, Any], None], connection: Connection, request: tuple[int, Any]
    ) -> None:
        """The token permits too little, as far as this replica knows: let the leader say so."""
        request_id, _ = request

        def on_barrier(connection: Connection, request: Any) -> None:
            self._pending_denials.pop((connection, request_id), None)  # a client may use a number twice
            deny(connection, request)

        if not self._batcher.is_leading:
            connection.respond(request_id, Code.NOT_LEADER, self._engine.leader_hint())
        elif self._barrier.add(on_barrier, connection, request):
            self._pending_denials[connection, request_id] = None
        else:
            connection.respond(request_id, Code.BUSY, TOO_MUCH_WORK)

    def promote(self) -> None:
        """Do nothing: a term starts with no pending denials."""

    def demote(self) -> None:
        """Nothing runs behind a barrier any more: leave it to the next leader to refuse."""
        pending_denials, self._pending_denials = self._pending_denials, {}
        for connection, request_id in pending_denials:
            connection.respond(request_id, Code.NOT_LEADER, self._engine.leader_hint())

    def _deny_read(
        self, handler: _ReadHandler, connection: Connection, request: tuple[int, Operation[Any]]
    ) -> None:
        """Refuse a read; behind a barrier only."""
        request_id, operation = request
        missing = self._authorizer.missing_permission(connection.principal, operation)
        if missing is not None:
            self._deny(connection, request_id, name_of(type(operation)), missing)
        elif not connection.closed:
            handler(connection, request_id, operation)

    def _deny_admin_request(self, connection: Connection, request: tuple[int, str]) -> None:
        """Refuse what an operator asks for; behind a barrier only."""
        request_id, name = request
        missing = self._authorizer.missing_admin_permission(
            connection.principal, require_auth=name in self._admin.auth_required
        )
        if missing is not None:
            self._deny(connection, request_id, name, missing)
        else:
            connection.respond(request_id, Code.BUSY, "the token permits it now: repeat the request")

    def _deny(
        self, connection: Connection, request_id: int, request_name: str, missing: MissingPermission
    ) -> None:
        self._authorizer.audit.record_denial(
            connection.principal, connection.peer, request_name, missing.option
        )
        connection.respond(request_id, Code.DENIED, missing.message(connection.principal))

    def _handle_admin_request(
        self, connection: Connection, request_id: int, name: Any, arguments: list[Any]
    ) -> None:
        """Begin what an operator asks for, and answer when it is done."""
        request = self._admin.requests.get(name) if type(name) is str else None
        if request is None:
            connection.respond(request_id, Code.UNKNOWN_OPERATION, f"unknown request {short_repr(name)}")
            return
        try:
            validated = validate_arguments(request, arguments, connection)
        except ValueError as error:
            connection.respond(request_id, Code.MALFORMED, f"{name}: {error}")
            return
        if self._is_stopping:
            connection.respond(request_id, Code.SHUTTING_DOWN, "this replica is stopping: ask another one")
            return
        if len(self._tasks) >= ADMIN_TASKS_MAX or not connection.admit_request(request_id):
            connection.respond(request_id, Code.BUSY, "too many such requests are running; try again later")
            return
        if self._authorizer.missing_admin_permission(
            connection.principal, require_auth=name in self._admin.auth_required
        ):
            self._defer_denial(self._deny_admin_request, connection, (request_id, name))
            return
        level, redacted_arguments = (
            logging.DEBUG if name in READ_ONLY_REQUESTS else logging.INFO,
            redact_arguments(arguments),
        )
        logger.log(
            level,
            "operator_request name=%s arguments=%.200r peer=%s",
            name,
            redacted_arguments,
            connection.peer,
        )
        work = self._respond_when_done(connection, request_id, request(**validated))
        if name not in READ_ONLY_REQUESTS:
            work = self._with_audit(connection, name, arguments, work)
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(lambda task: self._tasks.pop(task, None))

    async def _respond_when_done(
        self, connection: Connection, request_id: int, work: Coroutine[Any, Any, Any]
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
        connection.respond(request_id, code, payload)
        return code

    async def _with_audit(
        self, connection: Connection, name: str, arguments: list[Any], work: Coroutine[Any, Any, Code]
    ) -> Code:
        """Put the request, and what became of it, into the audit log."""
        outcome = "ended with the connection or the replica"
        try:
            code = await work
            outcome = code.name.lower()
            return code
        finally:
            self._authorizer.audit.record_admin_request(
                connection.principal, connection.peer, name, arguments, outcome
            )
