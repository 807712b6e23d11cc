"""Checks revocable grants with commits, until the cluster is at version 11 and `tokens.py` takes over.

A write that fits into a commit is applied atomically with the check. Any other write is sent only after the
check has passed.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final, get_args

from raftcoord.client.fencing.context import Fences
from raftcoord.client.fencing.fence import LIFTED
from raftcoord.objects.store import operations as store
from raftcoord.objects.store.operations import PARTS_MAX, Commit, CommitInOrder, commit_type
from raftcoord.objects.variable.operations import CompareAndSet, Get, Set, Update
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation, without_waiting

type Send = Callable[[Operation[Any]], Awaitable[tuple[int, Any]]]

NO_CHANGE: Final = Commit([], [])
_CHANGES: Final = (*get_args(store.Change), Update)  # newer variants are subclasses, and fit newer commits


async def send_if_held(fences: Fences, send: Send, operation: Operation[Any]) -> tuple[int, Any]:
    """Send a write and return its response. Raises LockLost if the grant of one of `fences` has ended."""
    room = PARTS_MAX if isinstance(operation, _CHANGES) else 0
    if isinstance(operation, Commit) or type(operation) is CompareAndSet:
        room = PARTS_MAX - (len(operation.conditions) if isinstance(operation, Commit) else 1)
    while len(fences) > room:  # the oldest claims time out first, so they get the atomic check
        code, payload = await _commit_if_held(fences[room:][-PARTS_MAX:], send, Commit, [], [])
        if code:
            return code, payload
        fences = fences[: max(room, len(fences) - PARTS_MAX)]
    if isinstance(operation, Commit):
        return await _commit_if_held(fences, send, type(operation), operation.conditions, operation.changes)
    if type(operation) is CompareAndSet:
        return await _compare_and_set(fences, send, operation)
    if fences:
        change: Any = without_waiting(operation) if operation.waits else operation
        kind = CommitInOrder if change.since <= CommitInOrder.since else commit_type([change], CommitInOrder)
        code, payload = await _commit_if_held(fences, send, kind, [], [change])
        if type(payload) is not list:
            return code, payload
        if not code or isinstance(change, Update):
            return code, payload[1 if code else 0]
        # The change was rejected. Sent alone, it waits for capacity, or fails with its usual response.
    return await send(operation)


async def _compare_and_set(fences: Fences, send: Send, call: CompareAndSet) -> tuple[int, Any]:
    condition, change = store.Is(call.name, call.condition), Set(call.name, call.value, call.ttl_ms)
    code, payload = await _commit_if_held(fences, send, CommitInOrder, [condition], [change])
    if code != Code.CONFLICT:
        return code, payload[1 if code else 0] if type(payload) is list else payload
    status, value = await send(Get(call.name, wait=False))  # a commit does not report the current value
    return (code, None if status else value) if status in (Code.OK, Code.UNSET) else (status, value)


async def _commit_if_held(
    fences: Fences, send: Send, kind: type[Commit], conditions: list[Any], changes: list[Any]
) -> tuple[int, Any]:
    """Send a commit with the grants as its first conditions, and hide those conditions in the response."""
    code, payload = await send(kind([store.Holds(each.hold.fence) for each in fences] + conditions, changes))
    if not code or type(payload) is not list:
        return code, payload
    index, reason = payload
    if code != Code.CONFLICT or index >= len(fences):
        return code, [index - len(fences), reason]
    token = (fence := fences[index]).hold.fence
    # A write may overlap a normal release. A transaction that names the grant reports the cause itself.
    parts = *conditions, *changes
    if fence.stage is LIFTED or any(getattr(part, "fence", None) == token for part in parts):
        return await _commit_if_held(fences[:index] + fences[index + 1 :], send, kind, conditions, changes)
    raise fence.refusal()
