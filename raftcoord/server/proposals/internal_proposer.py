"""Awaitable proposals for operations that originate on the leader rather than in a client session.

Invariants:
  1. Every proposal completes, with its result or with `NotLeaderError` when leadership is lost. In the second
     case the operation may still take effect.
"""

import asyncio
from typing import Any

from raftcoord.machine.outcome import Result
from raftcoord.protocol.operation import LeaderOperation
from raftcoord.protocol.requests import Command
from raftcoord.raft.interface import NotLeaderError
from raftcoord.server.proposals.batcher import Batcher


class InternalProposer:
    """Proposes the leader's own operations and waits for their results."""

    def __init__(self, batcher: Batcher) -> None:
        self._batcher = batcher
        self._waits: dict[asyncio.Future[Result], None] = {}

    def __repr__(self) -> str:
        return f"<InternalProposer waits={len(self._waits)}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no proposal is in flight."""
        return not self._waits

    async def apply(self, operation: LeaderOperation[Any]) -> Result:
        """Propose an operation, and return its result code and payload once it is applied.

        Raises:
            NotLeaderError: this replica is not the leader, or lost leadership while waiting.
        """
        wait: asyncio.Future[Result] = asyncio.get_running_loop().create_future()

        def resolve(sequence: int, code: int, payload: Any) -> None:
            if not wait.done():
                wait.set_result((code, payload))

        if not self._batcher.submit(resolve, Command(0, 0, 0, operation), bounded=False):
            raise NotLeaderError("this replica is not the leader")
        self._waits[wait] = None
        try:
            return await wait
        finally:
            del self._waits[wait]

    def promote(self) -> None:
        """Do nothing: the batcher decides whether proposals are accepted."""

    def demote(self) -> None:
        """Fail all pending proposals with `NotLeaderError`."""
        for wait in self._waits:
            if not wait.done():
                wait.set_exception(NotLeaderError("this replica lost leadership"))
