"""Intercepts client calls, to record them in the trace and to inject faults right after a response."""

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
_VALUES: Final = ("value", "values", "delta")  # operation fields that hold user values

ResponseCallback = Callable[[Process, str], None]


def watch_calls(on_response: ResponseCallback) -> None:
    """Call `on_response(process, description)` for every response, before the program sees the response.

    The callback may pause or kill the process. This patches `aio.Client` permanently.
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
    """Block the calling thread if its process was just paused or killed.

    A simulated event loop stops on its own after the current step, but a thread runs until it waits.
    """
    if current_gate() is not None and (process.is_paused or not process.is_alive):
        pause(0)


def describe_operation(operation: Operation[Any]) -> str:
    """Describe an operation for the trace, such as `queue 'orders': get`."""
    kind, _, method = name_of(type(operation)).partition("_")
    names = getattr(operation, "names", None) or [getattr(operation, "name", None)]
    objects = ", ".join(_format_value(name) for name in names if name is not None)
    values = [getattr(operation, name) for name in _VALUES if getattr(operation, name, None) is not None]
    shown = ", ".join(_format_value(value) for value in values)
    return " ".join(part for part in (kind, f"{objects}:" if objects else "", method, shown) if part)


def _describe_response(operation: Operation[Any], code: int, payload: Any) -> str:
    """Describe a response as ` → result`; return "" for a successful write that returns no value."""
    if code != Code.OK:
        return f" → {Code(code).name.lower().replace('_', ' ')}"
    if operation.grants and hasattr(operation, "names"):  # a lock, which has no value to show
        return " → granted"
    values = list(_values_in(payload))
    if values:
        return f" → {', '.join(map(_format_value, values))}"
    return f" → {payload!r:.{SHOWN_MAX}}" if operation.is_read else ""


def _values_in(payload: Any) -> Iterator[bytes]:
    """Yield the packed user values in a response, skipping metadata such as revisions."""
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
