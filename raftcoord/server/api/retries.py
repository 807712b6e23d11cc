"""Responds to the retry of a large write from the session's stored result, without replicating it again.

A client reconnects and retries if replication takes longer than its silence timeout. Replicating the retry
would take as long again, and cause the next retry. Requests on a session's own connection (`dispatch.py`)
and relayed requests (`in_session.py`) both come here before the log.

Invariants:
  1. The response is what the state machine would return for the retry, as of a read barrier that started
     after the retry arrived. A deposed leader must not report a session or a wait that has since ended.
  2. Only a request that was already applied bypasses the log. So does its `acked` field, which is safe
     because clients confirm waits and loans only with the first copy of a request.
"""

from typing import Any, Final, NamedTuple

from raftcoord.machine import Machine
from raftcoord.protocol.requests import ReceivedRequest
from raftcoord.server.api.read_barrier import ReadBarrier
from raftcoord.server.net.connection import Connection, ConnectionState
from raftcoord.server.proposals.batcher import OnResult

REPLICATED_BYTES_MAX: Final = 64 * 1024  # a smaller retry goes through the log, like any other request


class _Retry(NamedTuple):
    session: int
    sequence: int
    respond: OnResult


class LargeRetries:
    """Recognizes large requests that were already applied, and responds to them."""

    def __init__(self, machine: Machine, barrier: ReadBarrier) -> None:
        self._machine, self._barrier = machine, barrier

    def take(
        self, connection: Connection, session: int, request: ReceivedRequest[Any], respond: OnResult
    ) -> bool:
        """Arrange a call of `respond` if `request` is a large retry. Return False if it must be proposed."""
        return (
            len(request.packed) > REPLICATED_BYTES_MAX
            and self._machine.result_of_retry(session, request.sequence) is not None
            and self._barrier.add(
                self._respond, connection, _Retry(session, request.sequence, respond), is_read=True
            )
        )

    def _respond(self, connection: Connection, retry: _Retry) -> None:
        if connection.state is ConnectionState.SESSION:
            result = self._machine.result_of_retry(retry.session, retry.sequence)
            assert result is not None  # an applied sequence number never becomes new again
            retry.respond(retry.sequence, *result)
