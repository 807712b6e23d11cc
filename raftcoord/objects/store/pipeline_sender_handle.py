"""The writes of a pipeline that are not answered yet, and the task that sends them.

Many requests in flight would not keep their order: a busy replica refuses one and takes the next, and a set
overtakes a put that waits for room. So one request is in flight, and it carries all writes that came while
the one before was on its way: as one put or publish of many values, or as a `Commit` of several changes.

Invariants:
  1. A request is sent only after the one before has taken effect. So what takes effect is a prefix of the
     writes, in their order. The session makes that happen once.
  2. A request takes effect as a whole or not at all. If one of several writes is refused, fewer are sent.
     Only a write that is sent alone waits for room, or fails for a reason of its own.
  3. After an error nothing more is sent.
  4. `add` takes no lock: other threads, and signal handlers in the middle of it, may call it. Only the event
     loop takes writes out.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, get_args

import msgspec
from msgspec.structs import replace

from raftcoord.client import forking
from raftcoord.client.client import Client
from raftcoord.client.handle import Handle
from raftcoord.objects.queue.handle import Queue
from raftcoord.objects.queue.operations import Put
from raftcoord.objects.store.operations import PARTS_MAX, Change, Commit, CommitInOrder, target_of
from raftcoord.objects.topic.operations import Publish
from raftcoord.objects.variable.operations import Set
from raftcoord.protocol.errors import Code, OutcomeUnknown
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.versions import COMMIT_IN_ORDER_SINCE, CUMULATIVE_PUT_CHECK_SINCE

WRITES_MAX: Final = 10_000  # unanswered ones of a pipeline; further calls wait
BYTES_MAX: Final = 16 * 1024 * 1024  # the same in bytes; one write may go beyond it
REQUEST_WRITES_MAX: Final = 1000
REQUEST_BYTES_MAX: Final = 1024 * 1024  # a single write may be larger; each replica takes frames of 2 MiB

_CHANGES: Final = frozenset(get_args(Change))
_encode: Final = msgspec.msgpack.Encoder().encode


class Write(msgspec.Struct):
    """One call of a pipeline.

    operation    does not wait
    until_bytes  the size of all writes of the pipeline up to this one
    """

    operation: Any
    handle: Handle
    size_bytes: int = 0
    until_bytes: int = 0


class Backlog:
    """What one pipeline has to send in this process.

    Args:
        timeout_s: for each request, and for each wait for room; None and 0 as in `Queue.put`.
        soon: calls a function on the client's event loop.

    Attributes:
        done: how many writes have taken effect.
    """

    def __init__(
        self, client: Client, timeout_s: float | None, call_soon: Callable[[Callable[[], None]], object]
    ) -> None:
        self._client = client
        self._timeout_s = timeout_s
        self._call_soon = call_soon
        self._generation = forking.generation
        self._child_backlogs: dict[int, Backlog] = {}  # by generation
        self._writes: deque[Write] = deque()
        self.done = self._added_bytes = self._done_bytes = 0
        self._error: Exception | None = None
        self._sender: asyncio.Task[None] | None = None
        self._is_awake = False  # the loop will look at the writes again
        self._progress = asyncio.Event()

    def __repr__(self) -> str:
        return f"<Backlog done={self.done} unanswered={len(self._writes)} error={self._error!r}>"

    def for_this_process(self) -> Backlog:
        """Return the backlog of this process. A forked child begins an empty one: its parent sends these."""
        generation = forking.generation
        if generation == self._generation:
            return self
        if generation not in self._child_backlogs:  # the dict decides which of two threads is first
            self._child_backlogs.setdefault(
                generation, Backlog(self._client, self._timeout_s, self._call_soon)
            )
        return self._child_backlogs[generation]

    # For any thread

    def add(self, write: Write) -> bool:
        """Send a write after the others; return False if there is no room for it. Raises as `flush`."""
        if write.handle._client is not self._client:
            raise ValueError(
                f"{write.handle._what} belongs to another client than the pipeline: make it with client="
            )
        if self._error is not None:
            self._raise_if_failed()
        if self._is_full():
            return False
        write.size_bytes = len(_encode(write.operation))
        write.until_bytes = self._added_bytes = self._added_bytes + write.size_bytes
        self._writes.append(write)
        if not self._is_awake:
            self._is_awake = True
            try:
                self._call_soon(self._wake_sender)
            except BaseException:  # an interrupt: the next call must wake the loop
                self._is_awake = False
                raise
        return True

    def drop(self) -> None:
        """Send nothing more, and cancel the request that is under way."""
        if self._error is None:
            self._error = OutcomeUnknown("the block of this pipeline was interrupted; make a new pipeline")
        self._call_soon(self._wake_sender)

    def _is_full(self) -> bool:
        count = len(self._writes)  # threads may count the bytes a little wrong, until all is answered
        return count >= WRITES_MAX or (count > 0 and self._added_bytes - self._done_bytes >= BYTES_MAX)

    def _raise_if_failed(self) -> None:
        if self._error is not None:
            error = type(self._error)(*self._error.args)  # each caller gets a traceback of its own
            error.add_note(f"The pipeline has stopped. Its first {self.done} calls have taken effect.")
            raise error

    # On the event loop

    async def wait_for_room(self) -> None:
        """Wait until there is room for a write. Raises as `flush`."""
        await self._wait_while(self._is_full)

    async def flush(self) -> None:
        """Wait until the writes so far have taken effect. Raises the error that has stopped the pipeline."""
        count = self.done + len(self._writes)
        await self._wait_while(lambda: self.done < count)

    async def _wait_while(self, condition: Callable[[], bool]) -> None:
        while self._error is None and condition():
            self._wake_sender()
            await self._progress.wait()
        self._raise_if_failed()

    def _wake_sender(self) -> None:
        """Start the sender, or end it if the pipeline has stopped."""
        if self._sender is None:
            self._sender = asyncio.get_running_loop().create_task(self._send_all(), name="raftcoord-pipeline")
            self._sender.add_done_callback(self._on_sender_done)
        elif self._error is not None:
            self._sender.cancel()

    def _on_sender_done(self, sender: asyncio.Task[None]) -> None:
        self._sender, self._is_awake = None, False
        if sender.cancelled() or sender.exception():  # at the end of its loop, or by KeyboardInterrupt
            self._error = self._error or OutcomeUnknown("the task that sends this pipeline was interrupted")
        if self._error is not None:
            self._writes.clear()
            self._notify_progress()
        elif self._writes:  # added after the sender's last look, by a caller that saw it awake
            self._wake_sender()

    def _notify_progress(self) -> None:
        progress, self._progress = self._progress, asyncio.Event()
        progress.set()

    async def _send_all(self) -> None:
        count_max = REQUEST_WRITES_MAX
        try:
            while self._writes and self._error is None:
                # By index: an iterator of a deque fails if another thread appends meanwhile.
                writes = map(self._writes.__getitem__, range(min(count_max, len(self._writes))))
                operation, count = _coalesce(writes, self._client.cluster_version or 1)
                if await self._send(operation, self._writes[0], is_alone=count == 1):
                    self._mark_done(count)
                    count_max = min(2 * count_max, REQUEST_WRITES_MAX)
                else:
                    count_max = count // 2
        except Exception as error:
            self._error = self._error or error

    async def _send(self, operation: Operation[Any], first: Write, *, is_alone: bool) -> bool:
        """Make one request; return False if it has several writes, and was refused."""
        code, payload = await self._client.request(operation, self._timeout_s or None)
        if not code:
            return True
        if not is_alone and code != Code.STALE:  # else nobody knows whether it took effect
            return False
        if code != Code.FULL:
            first.handle._raise_for_code(code, payload)
        await first.handle._call(replace(operation, wait=True), self._timeout_s)
        return True

    def _mark_done(self, count: int) -> None:
        """So many writes have taken effect."""
        handle = None
        for _ in range(count):
            write = self._writes.popleft()
            if write.handle is not handle and isinstance(handle := write.handle, Queue):
                handle._declared_options.__exit__(None)  # the queue has accepted its options
        self.done += count
        self._done_bytes = write.until_bytes
        self._notify_progress()


def _coalesce(writes: Iterable[Write], version: int) -> tuple[Operation[Any], int]:
    """Return one operation for as many of the first writes as a cluster of this version takes together."""
    runs: list[list[Any]] = []  # each becomes one change
    objects = set()
    size_bytes = 0
    for write in writes:
        operation = write.operation
        size_bytes += write.size_bytes
        if runs and size_bytes > REQUEST_BYTES_MAX:
            break
        if runs and _can_merge(runs[-1][0], operation):
            runs[-1].append(operation)
            continue
        is_repeated = target_of(operation) in objects
        if runs and not (
            len(runs) < PARTS_MAX
            and _fits_commit(runs[0][0], version)
            and _fits_commit(operation, version)
            and (
                not is_repeated
                or (version >= COMMIT_IN_ORDER_SINCE and isinstance(operation, CommitInOrder.repeated))
            )
        ):
            break
        objects.add(target_of(operation))
        runs.append([operation])
    changes, count = [_merge(run) for run in runs], sum(map(len, runs))
    if len(changes) == 1:
        return changes[0], count
    return (CommitInOrder if version >= COMMIT_IN_ORDER_SINCE else Commit)([], changes), count


def _can_merge(first: Any, operation: Any) -> bool:
    """Whether one operation can do the work of both: it has the values of both, or that of the last set."""
    if type(operation) is not type(first) or operation.name != first.name:
        return False
    if isinstance(operation, Publish) or (isinstance(operation, Put) and operation.key is None):
        return bool(replace(operation, values=first.values) == first)
    return isinstance(operation, Set) and replace(operation, value=first.value) == first


def _merge(run: list[Any]) -> Any:
    if len(run) == 1 or isinstance(run[0], Set):
        return run[-1]
    return replace(run[0], values=[operation.values[0] for operation in run])


def _fits_commit(operation: Any, version: int) -> bool:
    if version < max(Commit.since, operation.since) or type(operation) not in _CHANGES:
        return False
    # If it bounded a queue that has more items, a cluster of version 2 would drop the new one.
    return (
        version >= CUMULATIVE_PUT_CHECK_SINCE or not isinstance(operation, Put) or operation.options is None
    )
