"""Collects the commands of all sessions into log entries: some are on their way while the next one fills.

An entry is msgpack of `[now_ms, [command, …]]`. Requests of clients are put into it as they came. So the size
of waiting commands is known exactly, and the engine makes an entry with one join.

Invariants:
  1. Every accepted command is answered once, with the log's result, unless leadership ends first. Then the
     gateway redirects all clients.
  2. Entries carry cluster time: the machine's time when this replica became a ready leader, plus the time
     since then on its own monotonic clock. It never goes back.
  3. Nothing is proposed unless this replica is a ready leader.
  4. At most `pending_bytes_max` of clients' commands wait or are in flight; further ones are refused. A token
     never has more of it than it leaves free for others: alone a half, as one of two a third. But a single
     command of it may be larger, or nobody would ever take that.
  5. No operation or value is logged that is newer than the cluster's version. The version only rises, so the
     leader's applied state never allows too much. What had taken effect before is not refused when it is
     repeated: a session is attached behind a read barrier, so this replica has applied the rise as well.
  6. The commands of a token stay in order. If it has filled several batches, those of others go between them.
  7. Batches are proposed, applied and answered in one order, however many are in flight (`inflight_window.py`).
     Each batch gets its own results. If one is lost with the leadership, all behind it are, and none of them
     counts as in flight any more. Clients repeat their commands, and the machine applies each only once.
  8. A batch counts for invariant 4 until it is answered. Invariant 6 moves commands only between batches that
     wait: what is in flight is in the log. So a token waits for at most `BATCHES_IN_FLIGHT_MAX` more.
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

BATCH_BYTES_MAX: Final = 1024 * 1024  # a single command may be larger, and then gets an entry of its own
BATCH_COMMANDS_MAX: Final = 1000
BATCH_COMPARED_BYTES_MAX: Final = 32 * 1024  # to look into values takes much longer than to store them

_encode: Final = msgspec.msgpack.Encoder().encode
_ARRAY_OF_4: Final = b"\x94"
_COPIED_BYTES_MAX: Final = 8 * 1024  # a view costs as much as a copy of so many bytes

OnResult: TypeAlias = Callable[[int, int, Any], None]  # sequence, code, payload


class Batch:
    """Commands that become one entry."""

    __slots__ = ("bytes_by_token", "compared_bytes", "parts", "proposed_at", "size_bytes", "submitted")

    def __init__(self) -> None:
        self.parts: list[bytes | memoryview] = []  # one or more for each command
        self.submitted: list[tuple[OnResult, int, type[Operation[Any]]]] = []  # with sequence
        self.size_bytes = self.compared_bytes = 0
        self.bytes_by_token: dict[str, int] = {}
        self.proposed_at = 0.0

    def __repr__(self) -> str:
        return f"<Batch commands={len(self.submitted)} bytes={self.size_bytes}>"

    def has_room(self, size_bytes: int, compared_bytes: int) -> bool:
        """Whether a command of this size belongs into the same entry."""
        if compared_bytes and self.compared_bytes + compared_bytes > BATCH_COMPARED_BYTES_MAX:
            return False
        return self.size_bytes + size_bytes <= BATCH_BYTES_MAX and len(self.submitted) < BATCH_COMMANDS_MAX

    def entry(self, now_ms: int) -> list[bytes | memoryview]:
        """Return the parts of the entry."""
        count = len(self.submitted)
        header = b"\xdc" + count.to_bytes(2, "big") if count > 15 else bytes((0x90 | count,))
        return [b"\x92", _encode(now_ms), header, *self.parts]


class Batcher:
    """The way into the log.

    Args:
        wake: asks for a turn, in which `propose` is called.
        pending_bytes_max: bound on the commands that wait or are in flight.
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
        self._bytes_by_token: dict[str, int] = {}  # of `pending_bytes`
        self.is_leading = False
        self._base_ms = 0
        self._base_s = 0.0
        self._waiting: deque[Batch] = deque()  # the last one is filling; bounded by _pending_bytes_max
        self._in_flight = 0
        self._window = InflightWindow()
        self._busy_s = 0.0  # that of the engine, when the last batch was answered

    def __repr__(self) -> str:
        return (
            f"<Batcher leading={self.is_leading} in_flight={self._in_flight} "
            f"pending_bytes={self.pending_bytes} waiting={len(self._waiting)}>"
        )

    @property
    def is_at_rest(self) -> bool:
        """Whether no command waits or is on its way, and none is counted."""
        return not (self._waiting or self._in_flight or self.pending_bytes or self._bytes_by_token)

    def promote(self) -> None:
        """Accept commands, and continue cluster time from the last applied batch."""
        self._base_ms = self._machine.now_ms
        self._base_s = self._clock.now()
        self.is_leading = True

    def sync_time(self, machine_now_ms: int) -> None:
        """As follower, note the time of the newest batch, which the leader has stamped."""
        self._base_ms = machine_now_ms
        self._base_s = self._clock.now()

    def demote(self) -> None:
        """Forget everything: no more results will come."""
        self.is_leading = False
        self._waiting.clear()
        self._in_flight = 0
        self.pending_bytes = 0
        self._bytes_by_token.clear()

    def now_ms(self) -> int:
        """Return cluster time in milliseconds. Unless this replica leads, it is an estimate."""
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
        """Add a command to the next batch. `packed` is the session of a client, and its request as it came.

        `bounded=False` is for the leader's own few commands: clients must not be able to block them. Returns
        False if the command was refused. One that is too new for the cluster is answered at once; `version`
        is the one to which a command before it raises the cluster.
        """
        parts: tuple[bytes | memoryview, ...]
        if packed is None:
            body = _encode(command)
            parts, size_bytes = (body,), len(body)
        else:  # a command is a request behind its session, in an array of four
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
        """Return the batch for a command of this token, while several wait (invariant 6)."""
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
            f"{subject} needs version {needed} of the cluster, which has "
            f"{self._machine.version}: once all replicas run a release that knows it, run `raftcoord upgrade`"
        )

    def submit_time(self) -> None:
        """Propose an entry with the present time, even if no commands wait."""
        if self.is_leading and not self._waiting:
            self._start_batch()

    def _start_batch(self) -> Batch:
        batch = Batch()
        self._waiting.append(batch)
        if self._in_flight < self._window.width:  # else it is proposed when a batch in flight ends
            self._wake()  # commands that arrive before the turn share the entry, and its fsync
        return batch

    def propose(self) -> None:
        """Propose waiting batches, as many as may be in flight; within a turn only."""
        while self._waiting and self._in_flight < self._window.width:
            batch = self._waiting[0]
            if not self._engine.propose(batch.entry(self.now_ms()), batch):
                return  # leadership is being transferred: if that fails, a later turn tries again
            self._waiting.popleft()
            self._in_flight += 1
            batch.proposed_at = self._clock.now()

    def deliver_results(self, batch: Batch, results: list[Result]) -> None:
        """Pass on the results of a batch."""
        self._in_flight -= 1
        self.pending_bytes -= batch.size_bytes
        for principal, size_bytes in batch.bytes_by_token.items():
            self._bytes_by_token[principal] -= size_bytes
            if not self._bytes_by_token[principal]:
                del self._bytes_by_token[principal]
        self._metrics.batch_commands.observe(len(batch.submitted))
        flight_s, busy_s = self._clock.now() - batch.proposed_at, self._engine.busy_s
        if self._waiting:  # else nothing would gain from another batch in flight
            self._window.observe(flight_s, busy_s - self._busy_s)
        self._busy_s = busy_s
        self._metrics.commit_latency_s.observe(flight_s)
        operations = self._metrics.operations
        for (on_result, sequence, operation), (code, payload) in zip(batch.submitted, results, strict=True):
            operations[operation, code] += 1
            on_result(sequence, code, payload)
