"""Waiting for results: the loop thread follows the variable of each result that a program waits for.

Invariants:
  1. Nothing is followed before somebody waits. A program that only publishes costs the cluster no wait.
  2. A process has at most `FOLLOWED_MAX` waits for the members of groups. If it needs more, they take turns.
  3. `cancel_for` takes no lock of this file: Celery calls it in `__del__`, at any moment, on any thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

from celery import states
from celery.backends.asynchronous import BaseResultConsumer
from celery.exceptions import BackendError
from celery.result import ResultSet

from raftcoord import UNSET, aio
from raftcoord.client import forking
from raftcoord.client.background import UnderWay
from raftcoord.protocol.errors import CallTimeout, Indeterminate, NotApplied
from raftcoord.sync.loop_thread import submit

FOLLOWED_MAX: Final = 1000
TURN_S: Final = 10.0
_PAUSE_S: Final = 0.1  # after an outage
_LOOKS_BELOW_S: Final = 1.0  # a wait that is longer needs no read of its own

_places: Final[UnderWay[asyncio.Semaphore]] = UnderWay()


class Stored(NamedTuple):
    """The value of a result's variable. Its state can be read without running a serializer of the user."""

    state: str | None
    encoded: Any

    @property
    def is_ready(self) -> bool:
        return self.state in states.READY_STATES


class ResultConsumer(BaseResultConsumer):
    """The results that the threads of a program wait for, through one backend."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.on_after_fork()

    def on_after_fork(self) -> None:
        self._generation = forking.generation
        self._wanted: dict[str, None] = {}  # task ids that are not followed yet, in their order
        self._followed: dict[str, Future[None]] = {}
        self._news: deque[tuple[str, Stored | Exception | None]] = deque()  # None: its client has closed
        self._changed = threading.Condition()
        self._changes = 0
        self._of_thread = threading.local()  # how many of them it has `seen`

    def _here(self) -> None:
        """Celery tells only its own children of a fork."""
        if self._generation != forking.generation:
            wanted = [*self._wanted, *self._followed]
            self.on_after_fork()
            self._wanted = dict.fromkeys(wanted)

    def start(self, initial_task_id: str, **_: Any) -> None:
        self.consume_from(initial_task_id)

    def stop(self) -> None:
        for task_id in [*self._wanted, *self._followed]:
            self.cancel_for(task_id)

    def consume_from(self, task_id: str) -> None:
        self._wanted[task_id] = None

    def cancel_for(self, task_id: str) -> None:
        self._wanted.pop(task_id, None)
        following = self._followed.pop(task_id, None)
        if following is not None and self._generation == forking.generation:
            following.cancel()

    def on_wait_for_pending(self, result: Any, timeout: float | None = None, **_: Any) -> None:
        """Take what is ready: a wait that times out at once would not look."""
        self._here()
        members = [one for one in _members(result) if not one.on_ready.ready]
        for one in members:
            if one.backend is not self.backend:  # a group waits through the backend of the present thread
                self.backend.add_pending_result(one, weak=True).on_ready.then(
                    self.backend.remove_pending_result
                )
        task_ids = [one.id for one in members]
        self._wanted.update(dict.fromkeys(task_ids))  # again, if an earlier wait has failed
        if task_ids and not isinstance(result, ResultSet):
            self._follow(result.id, takes_turns=False)
            if timeout is None or timeout >= _LOOKS_BELOW_S:
                return
        for task_id, stored in zip(task_ids, self.backend.stored(task_ids), strict=True):
            if stored is not None and stored.is_ready:
                self._learn(task_id, stored)

    def drain_events(self, timeout: float | None = None) -> None:
        self._here()
        for task_id in list(self._wanted):
            self._follow(task_id, takes_turns=True)
        with self._changed:  # another thread may have taken the result for which this one waits
            seen = getattr(self._of_thread, "seen", None)
            if not self._changed.wait_for(lambda: self._changes != seen or self._news, timeout):
                raise TimeoutError("no result came in time")
            self._of_thread.seen = self._changes
        while self._news:
            try:
                task_id, news = self._news.popleft()
            except IndexError:
                return
            if isinstance(news, Exception):  # not as it is: Celery would take an OSError for an outage
                self.cancel_for(task_id)
                raise BackendError(f"the result of task {task_id} cannot be read: {news}") from news
            if task_id not in self._followed:
                continue
            if news is None:
                self.cancel_for(task_id)
                self.consume_from(task_id)
            else:
                self._learn(task_id, news)

    def _learn(self, task_id: str, stored: Stored) -> None:
        """Tell Celery the state of a task."""
        if stored.is_ready:
            self.cancel_for(task_id)
        self.on_state_change(self.backend.decode_result(stored.encoded), None)
        self._tell_threads()

    def _tell_threads(self) -> None:
        with self._changed:
            self._changes += 1
            self._changed.notify_all()

    def _follow(self, task_id: str, *, takes_turns: bool) -> None:
        self._wanted.pop(task_id, None)
        if task_id not in self._followed:
            variable = self.backend.variable(self.backend.get_key_for_task(task_id))
            self._followed[task_id] = submit(self._tell_changes(task_id, variable, takes_turns=takes_turns))

    async def _tell_changes(self, task_id: str, variable: aio.Variable[Any], *, takes_turns: bool) -> None:
        """Runs on the loop thread, until the task is ready."""
        if _places.here is None:
            _places.here = asyncio.Semaphore(FOLLOWED_MAX)
        place = _places.here if takes_turns else contextlib.nullcontext()
        revision = 0
        while not variable.client.closed:
            news: Stored | Exception
            try:
                async with place:
                    value, revision = await variable.next_change(revision, TURN_S if takes_turns else None)
                if value is UNSET:
                    continue
                news = Stored(*value)
            except CallTimeout:
                continue
            except (NotApplied, Indeterminate):
                await asyncio.sleep(_PAUSE_S)
                continue
            except Exception as error:
                news = error
            self._news.append((task_id, news))
            self._tell_threads()
            if isinstance(news, Exception) or news.is_ready:
                return
        self._news.append((task_id, None))
        self._tell_threads()


def _members(result: Any) -> Iterator[Any]:
    if isinstance(result, ResultSet):
        for member in result.results:
            yield from _members(member)
    else:
        yield result
