"""Delegates: the tasks and pool calls through which a simulated holder writes.

A delegate lives until it is closed, so it can outlast the lock or claim under which it started. It reports
the client's errors as results, like a task that catches them and carries on.
"""

import asyncio
from collections.abc import Callable
from enum import IntEnum
from typing import Any, Self

import raftcoord
from raftcoord import RaftcoordError, aio
from raftcoord.sync.loop_thread import call
from simulator.kinds.fencing.pools import SimulatedPool
from simulator.programs import Program

# Takes the API, `raftcoord` or `raftcoord.aio`, and its client. It may return a coroutine.
type Action = Callable[[Any, Any], Any]


class Place(IntEnum):
    """Where a holder's writes are made: the values of `Step.count`."""

    HOLDER = 1
    CHILD_TASK = 2
    POOL_CALL = 3
    OTHER_TASK = 4  # it started before the grant, and inherits nothing


class Delegate:
    """Runs actions in a place, which starts in the context that enters this block."""

    def __init__(self, program: Program, place: Place) -> None:
        self._program, self.place = program, place
        self._inbox = asyncio.Queue[Action | None]()
        self._results = asyncio.Queue[Any]()
        self._served: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        if self.place is Place.POOL_CALL:
            self._served = SimulatedPool(self._program).start(self._serve_in_pool)
        elif self.place is not Place.HOLDER:
            self._served = asyncio.create_task(self._serve_in_task())
        return self

    async def __aexit__(self, *error: object) -> None:
        if self._served is not None:
            self._inbox.put_nowait(None)
            await self._served

    async def run(self, action: Action) -> Any:
        """Return the action's result, or the `RaftcoordError` that it raised."""
        if self._served is None:
            return await attempt(self._program, action)
        self._inbox.put_nowait(action)
        return await self._results.get()

    async def _serve_in_task(self) -> None:
        while action := await self._inbox.get():
            self._results.put_nowait(await attempt(self._program, action))

    def _serve_in_pool(self) -> None:
        while action := call(self._inbox.get()):
            try:
                result = action(raftcoord, self._program.client)
            except RaftcoordError as error:
                result = error
            call(self._results.put(result))


async def attempt(program: Program, action: Action) -> Any:
    """Run an action in the calling task. Return its result, or the `RaftcoordError` that it raised."""
    try:
        result = action(aio, program.client.aio)
        return await result if asyncio.iscoroutine(result) else result
    except RaftcoordError as error:
        return error
