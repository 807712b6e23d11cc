"""What programs ask the replicas, and are answered: for the story, and for what strikes right after that."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final

from raftcoord import aio
from raftcoord.protocol.errors import Code, RaftcoordError
from raftcoord.protocol.operation import Operation, name_of
from raftcoord.protocol.values import unpack_value
from raftcoord.testing.world.process import Process
from raftcoord.testing.world.threads import current_gate, current_process, pause

SHOWN_MAX: Final = 80
_VALUES: Final = ("value", "values", "delta")  # of the user, in operations

ResponseCallback = Callable[[Process, str], None]


def watch_calls(on_response: ResponseCallback) -> None:
    """Have a function told (process, text) of each answer to a program, before the program sees it.

    It may pause or kill the process. This is never undone.
    """
    request = aio.Client.request

    def watched_request(client: aio.Client, operation: Operation[Any], *args: Any, **kwargs: Any) -> Any:
        return _watch_call(client, operation, request(client, operation, *args, **kwargs), on_response)

    setattr(aio.Client, "request", watched_request)  # noqa: B010


async def _watch_call(
    client: aio.Client,
    operation: Operation[Any],
    call: Coroutine[Any, Any, tuple[int, Any]],
    on_response: ResponseCallback,
) -> tuple[int, Any]:
    code, payload = await call
    process = current_process()
    if process is not None:
        process.loop.program.session_ttl_s = client._ttl_s
        on_response(process, describe_operation(operation) + _describe_response(operation, code, payload))
        block_if_paused_or_killed(process)
    return code, payload


def block_if_paused_or_killed(process: Process) -> None:
    """Let no more code of the process run if it was paused or killed just now.

    An event loop of the simulation stops by itself, after this step. A thread has to be told.
    """
    if current_gate() is not None and (process.is_paused or not process.is_alive):
        pause(0)


def describe_operation(operation: Operation[Any]) -> str:
    """Return an operation as its caller would name it."""
    kind, _, method = name_of(type(operation)).partition("_")
    names = getattr(operation, "names", None) or [getattr(operation, "name", None)]
    objects = ", ".join(_format_value(name) for name in names if name is not None)
    values = [getattr(operation, name) for name in _VALUES if getattr(operation, name, None) is not None]
    shown = ", ".join(_format_value(value) for value in values)
    return " ".join(part for part in (kind, f"{objects}:" if objects else "", method, shown) if part)


def _describe_response(operation: Operation[Any], code: int, payload: Any) -> str:
    """Return what was answered, with an arrow; nothing if a change was made that says no more."""
    if code != Code.OK:
        return f" → {Code(code).name.lower().replace('_', ' ')}"
    if operation.grants and hasattr(operation, "names"):  # a lock, which has no value
        return " → granted"
    values = list(_values_in(payload))
    if values:
        return f" → {', '.join(map(_format_value, values))}"
    return f" → {payload!r:.{SHOWN_MAX}}" if operation.is_read else ""


def _values_in(payload: Any) -> Iterator[bytes]:
    """Yield the values of the user in an answer; all else is numbers of revisions and the like."""
    if isinstance(payload, bytes):
        yield payload
    elif isinstance(payload, list | tuple):
        for part in payload:
            yield from _values_in(part)


def _format_value(value: Any) -> str:
    if isinstance(value, list | tuple):
        return ", ".join(map(_format_value, value))
    if isinstance(value, bytes):
        try:
            value = unpack_value(value)
        except RaftcoordError:
            return "…"
    text = repr(value)
    return text if len(text) <= SHOWN_MAX else f"{text[: SHOWN_MAX - 1]}…"
