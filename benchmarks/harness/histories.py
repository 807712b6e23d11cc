"""Long histories of a correct register or counter, for the checker's tests and its benchmark."""

import heapq
import random
from dataclasses import dataclass, replace
from typing import Any

from raftcoord.testing import UNKNOWN, CompareAndSet, Operation, Read, Write
from raftcoord.testing.models import Add


class Counter:
    """The model of a counter with `Read` and `Add`, as a user would write it."""

    def initial(self) -> int:
        return 0

    def step(self, state: float, operation_input: Any, output: Any) -> list[float]:
        total = state + operation_input.n if isinstance(operation_input, Add) else state
        return [total] if output in (UNKNOWN, total) else []


@dataclass(frozen=True, kw_only=True)
class Workload:
    """Clients that call one atomic object without a pause. Half of the calls are reads, and it starts at 0.

    Attributes:
        timeouts: how many writes time out. Half of them take effect.
        writes: "write", "cas" (half of the writes are compare-and-set) or "add".
        values: the number of different values; 0 makes each written value unique.
        deletes: the share of the writes that restore the initial value.
        is_stale: whether a read near the end returns a value that was overwritten long before.
    """

    calls: int
    clients: int
    timeouts: int = 0
    writes: str = "write"
    values: int = 0
    deletes: float = 0.0
    is_stale: bool = False

    def history(self, seed: int = 1) -> list[Operation]:
        rng, value, history = random.Random(seed), 0, []
        lost = set(rng.sample(range(self.calls), self.timeouts))
        seen = [0] * self.clients
        running = [_next_call(rng, client, 0) for client in range(self.clients)]
        heapq.heapify(running)
        for number in range(self.calls):
            _, client, call_at, return_at = running[0]
            heapq.heapreplace(running, _next_call(rng, client, return_at))
            is_read = number not in lost and rng.random() < 0.5
            call = Read() if is_read else self._write(rng, number, seen[client])
            following, output = _apply(call, value)
            if number in lost:
                value = rng.choice((value, following))
                history.append(Operation(client=client, call_at=call_at, input=call))
                continue
            value = following
            seen[client] = seen[client] if output is False else value
            history.append(
                Operation(client=client, call_at=call_at, return_at=return_at, input=call, output=output)
            )
        return _with_stale_read(history) if self.is_stale else history

    def _write(self, rng: random.Random, number: int, seen: int) -> Any:
        if self.writes == "add":
            return Add(1)
        if self.deletes and rng.random() < self.deletes:
            return Write(0)
        value = rng.randrange(self.values) if self.values else number + 1
        return CompareAndSet(seen, value) if self.writes == "cas" and rng.random() < 0.5 else Write(value)


def _next_call(rng: random.Random, client: int, free_at: float) -> tuple[float, int, float, float]:
    """Return when a client's next call takes effect, the client, and the times of the call and its return."""
    call_at = free_at + rng.random() / 10
    return_at = call_at + 1 + rng.random()
    return rng.uniform(call_at, return_at), client, call_at, return_at


def _apply(call: Any, value: Any) -> tuple[Any, Any]:
    """Return the next value and the output."""
    if isinstance(call, CompareAndSet):
        return (call.value, True) if call.expected == value else (value, False)
    if isinstance(call, Add):
        return value + call.n, value + call.n
    return (call.value, None) if isinstance(call, Write) else (value, value)


def _with_stale_read(history: list[Operation]) -> list[Operation]:
    reads = [index for index, operation in enumerate(history) if isinstance(operation.input, Read)]
    old, late = reads[len(reads) * 8 // 10], reads[len(reads) * 9 // 10]
    history[late] = replace(history[late], output=history[old].output)
    return history
