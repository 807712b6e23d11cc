"""Proposal batching and backpressure: packs the commands of all sessions into log entries.

The commands of a batch share one fsync (group commit), and some batches are in flight while the next one
fills. An entry is the MessagePack array `[now_ms, [command, …]]`. Client requests go into it without being
encoded again, so the size of pending commands is known exactly, and the engine builds an entry with a single
join.

Invariants:
  1. Every accepted command gets exactly one response, with the result from the log, unless leadership is lost
     first. The frontend then redirects all clients.
  2. Entries carry cluster time: the state machine's time when this replica became a ready leader, plus the
     monotonic time elapsed since. It never decreases.
  3. Only a ready leader proposes.
  4. Backpressure: at most `pending_bytes_max` of client commands are queued or in flight, and further
     commands are refused. A token never holds more of this budget than it leaves free: half if it is alone, a
     third if there are two. A token's only pending command is exempt, or a large command could never be
     accepted.
  5. No operation or value type newer than the cluster version is proposed. The version only increases, so the
     leader's applied state never allows too much. Nor is the retry of an applied command refused: a session
     attaches after a read barrier, so this replica has applied the version change too.
  6. A token's commands stay in order. If a token has filled several batches, other tokens' commands are
     interleaved with them.
  7. Batches are proposed, applied and answered in the same order, however many are in flight
     (`inflight_window.py`), and each gets its own results. If a batch is lost with the leadership, so are all
     later ones, and none counts as in flight any more. Clients retry, and the state machine deduplicates.
  8. A batch counts towards invariant 4 until it is answered. Invariant 6 reorders only queued batches,
     because those in flight are already in the log. This delays a token by at most `BATCHES_IN_FLIGHT_MAX`
     more batches.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final, TypeAlias

import msgspec

from raftcoord.machine import Machine
from raftcoord.machine.outcome import Result
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation, name_of
from raftcoord.protocol.requests import Command, Request, version_needed
from raftcoord.protocol.tokens import ANONYMOUS
from raftcoord.protocol.values import VERSION_MARKER
from raftcoord.raft.interface import Engine
from raftcoord.runtime import Clock
from raftcoord.server.metrics import Metrics
from raftcoord.server.proposals.inflight_window import InflightWindow

BATCH_BYTES_MAX: Final = 1024 * 1024  # a larger command gets an entry of its own
BATCH_COMMANDS_MAX: Final = 1000
BATCH_COMPARED_BYTES_MAX: Final = 32 * 1024  # comparing values is much slower than storing them

_encode: Final = msgspec.msgpack.Encoder().encode
_ARRAY_OF_4: Final = b"\x94"
_COPIED_BYTES_MAX: Final = 8 * 1024  # below this size, a copy is cheaper than a memoryview

OnResult: TypeAlias = Callable[[int, int, Any], None]  # sequence, code, payload


class Batch:
    """The commands of one log entry."""

    __slots__ = ("bytes_by_token", "compared_bytes", "parts", "proposed_at", "size_bytes", "submitted")

    def __init__(self) -> None:
        self.parts: list[bytes | memoryview] = []  # one or more per command
        self.submitted: list[tuple[OnResult, int, type[Operation[Any]]]] = []  # callback, sequence, type
        self.size_bytes = self.compared_bytes = 0
        self.bytes_by_token: dict[str, int] = {}
        self.proposed_at = 0.0

    def __repr__(self) -> str:
        return f"<Batch commands={len(self.submitted)} bytes={self.size_bytes}>"

    def has_room(self, size_bytes: int, compared_bytes: int) -> bool:
        """Whether a command of this size fits into the batch."""
        if compared_bytes and self.compared_bytes + compared_bytes > BATCH_COMPARED_BYTES_MAX:
            return False
        return self.size_bytes + size_bytes <= BATCH_BYTES_MAX and len(self.submitted) < BATCH_COMMANDS_MAX

    def entry(self, now_ms: int) -> list[bytes | memoryview]:
        """Return the encoded log entry as a list of buffers."""
        count = len(self.submitted)
        header = b"\xdc" + count.to_bytes(2, "big") if count > 15 else bytes((0x90 | count,))
        return [b"\x92", _encode(now_ms), header, *self.parts]


class Batcher:
    """Queues commands, proposes them in batches, and delivers their results.

    Args:
        wake: requests a turn, which calls `propose`.
        pending_bytes_max: the limit on the total size of queued and in-flight commands.
    """

    __slots__ = (
        "_base_ms",
        "_base_s",
        "_busy_s",
        "_bytes_by_token",
        "_clock",
        "_engine",
        "_in_flight",
        "_machine",
        "_metrics",
        "_pending_bytes_max",
        "_waiting",
        "_wake",
        "_window",
        "is_leading",
        "pending_bytes",
    )

    def __init__(
        self,
        *,
        engine: Engine,
        machine: Machine,
        clock: Clock,
        metrics: Metrics,
        wake: Callable[[], None],
        pending_bytes_max: int,
    ) -> None:
        self._engine = engine
        self._machine = machine
        self._clock = clock
        self._metrics = metrics
        self._wake = wake
        self._pending_bytes_max = pending_bytes_max
        self.pending_bytes = 0
        self._bytes_by_token: dict[str, int] = {}  # each token's share of `pending_bytes`
        self.is_leading = False
        self._base_ms = 0
        self._base_s = 0.0
        self._waiting: deque[Batch] = deque()  # the last is still filling; bounded by _pending_bytes_max
        self._in_flight = 0
        self._window = InflightWindow()
        self._busy_s = 0.0  # `Engine.busy_s` when the last batch was answered

    def __repr__(self) -> str:
        return (
            f"<Batcher leading={self.is_leading} in_flight={self._in_flight} "
            f"pending_bytes={self.pending_bytes} waiting={len(self._waiting)}>"
        )

    @property
    def is_at_rest(self) -> bool:
        """Whether no command is queued, in flight or still accounted for."""
        return not (self._waiting or self._in_flight or self.pending_bytes or self._bytes_by_token)

    def promote(self) -> None:
        """Start accepting commands, and resume cluster time from the last applied batch."""
        self._base_ms = self._machine.now_ms
        self._base_s = self._clock.now()
        self.is_leading = True

    def sync_time(self, machine_now_ms: int) -> None:
        """On a follower, base the estimate of cluster time on the timestamp of the last applied batch."""
        self._base_ms = machine_now_ms
        self._base_s = self._clock.now()

    def demote(self) -> None:
        """Drop all pending commands. Their callbacks are never called."""
        self.is_leading = False
        self._waiting.clear()
        self._in_flight = 0
        self.pending_bytes = 0
        self._bytes_by_token.clear()

    def now_ms(self) -> int:
        """Return cluster time in milliseconds. On a follower this is an estimate."""
        return self._base_ms + int((self._clock.now() - self._base_s) * 1000)

    def submit(
        self,
        on_result: OnResult,
        command: Command[Any] | Request[Any],
        packed: tuple[int, bytes] | None = None,
        *,
        bounded: bool = True,
        version: int = 1,
        principal: str = ANONYMOUS,
    ) -> bool:
        """Queue a command. Return False if this replica is not the leader, or under backpressure.

        A command that is too new for the cluster version gets UPGRADE_NEEDED immediately.

        Args:
            packed: the client's session id and its request as received.
            bounded: False for the leader's own few commands, which clients must not be able to block.
            version: the cluster version that an earlier queued command will set.
        """
        parts: tuple[bytes | memoryview, ...]
        if packed is None:
            body = _encode(command)
            parts, size_bytes = (body,), len(body)
        else:  # a command is the request's array of three with the session id prepended
            session, body = packed
            head = _ARRAY_OF_4 + _encode(session)
            size_bytes = len(head) + len(body) - 1
            parts = head, (body[1:] if size_bytes < _COPIED_BYTES_MAX else memoryview(body)[1:])
        free_bytes = self._pending_bytes_max - self.pending_bytes - size_bytes
        if not self.is_leading or (bounded and free_bytes < 0):
            return False
        held_bytes = self._bytes_by_token.get(principal, 0) if principal else 0
        if held_bytes and held_bytes + size_bytes > free_bytes:
            return False
        operation = command.operation
        needed = version_needed(operation) if VERSION_MARKER in body else operation.since
        if needed > version and needed > self._machine.version:
            text = self._upgrade_needed_message(operation, needed)
            on_result(command.sequence, int(Code.UPGRADE_NEEDED), text)
            return True
        self.pending_bytes += size_bytes
        compared_bytes = operation.compared_bytes
        batch = self._waiting[-1] if self._waiting else None
        if principal and len(self._waiting) > 1:
            batch = self._fair_batch_for(principal, size_bytes, compared_bytes)
        elif batch is None or not batch.has_room(size_bytes, compared_bytes):
            batch = self._start_batch()
        batch.parts += parts
        batch.submitted.append((on_result, command.sequence, type(operation)))
        batch.size_bytes += size_bytes
        batch.compared_bytes += compared_bytes
        if principal:
            for counts in (batch.bytes_by_token, self._bytes_by_token):
                counts[principal] = counts.get(principal, 0) + size_bytes
        return True

    def _fair_batch_for(self, principal: str, size_bytes: int, compared_bytes: int) -> Batch:
        """Choose a batch for this token's next command when several are queued (invariant 6)."""
        waiting = self._waiting
        last = next((i for i in reversed(range(len(waiting))) if principal in waiting[i].bytes_by_token), -1)
        for index in range(max(last, 0), min(last + 2, len(waiting))):
            if waiting[index].has_room(size_bytes, compared_bytes):
                return waiting[index]
        batch = Batch()
        waiting.insert(last + 2, batch)
        return batch

    def _upgrade_needed_message(self, operation: Operation[Any], needed: int) -> str:
        subject = name_of(type(operation)) if operation.since == needed else "a value of this type"
        return (
            f"{subject} needs cluster version {needed}, but the cluster is at version "
            f"{self._machine.version}: upgrade all replicas, then run `raftcoord upgrade`"
        )

    def submit_time(self) -> None:
        """Make sure that an entry with the current time is proposed, even if no commands are queued."""
        if self.is_leading and not self._waiting:
            self._start_batch()

    def _start_batch(self) -> Batch:
        batch = Batch()
        self._waiting.append(batch)
        if self._in_flight < self._window.width:  # otherwise it is proposed when an earlier batch completes
            self._wake()  # commands that arrive before the turn share the entry and its fsync
        return batch

    def propose(self) -> None:
        """Propose as many queued batches as the in-flight window allows. Call only during a turn."""
        while self._waiting and self._in_flight < self._window.width:
            batch = self._waiting[0]
            if not self._engine.propose(batch.entry(self.now_ms()), batch):
                return  # a leadership transfer is in progress; if it fails, a later turn retries
            self._waiting.popleft()
            self._in_flight += 1
            batch.proposed_at = self._clock.now()

    def deliver_results(self, batch: Batch, results: list[Result]) -> None:
        """Release an applied batch's share of the budget, and pass each result to its callback."""
        self._in_flight -= 1
        self.pending_bytes -= batch.size_bytes
        for principal, size_bytes in batch.bytes_by_token.items():
            self._bytes_by_token[principal] -= size_bytes
            if not self._bytes_by_token[principal]:
                del self._bytes_by_token[principal]
        self._metrics.batch_commands.observe(len(batch.submitted))
        flight_s, busy_s = self._clock.now() - batch.proposed_at, self._engine.busy_s
        if self._waiting:  # a wider window only helps while batches are queued
            self._window.observe(flight_s, busy_s - self._busy_s)
        self._busy_s = busy_s
        self._metrics.commit_latency_s.observe(flight_s)
        operations = self._metrics.operations
        for (on_result, sequence, operation), (code, payload) in zip(batch.submitted, results, strict=True):
            operations[operation, code] += 1
            on_result(sequence, code, payload)
