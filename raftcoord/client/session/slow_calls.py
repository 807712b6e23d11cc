"""The optional slow-call log. It wraps a client's request functions, so it costs nothing when it is off."""

import inspect
from collections.abc import Callable
from typing import Any

from raftcoord.client.process.logs import get_logger
from raftcoord.protocol.operation import Needs, Operation, name_of
from raftcoord.protocol.permissions import path_of, required_permissions

logger = get_logger(__name__)


def log_slow_calls(owner: object, method: str, threshold_s: float, now: Callable[[], float]) -> None:
    """Make a method of `owner` log each request that takes at least `threshold_s`, even if it fails."""
    request: Callable[..., Any] = getattr(owner, method)

    def log(operation: Operation[Any], started: float) -> None:
        if (took_s := now() - started) >= threshold_s:
            logger.warning(
                "slow_call operation=%s name=%r took_s=%.3f waits=%s text=%r",
                name_of(type(operation)),
                _first_name(operation),
                took_s,
                operation.waits,
                "a call also waits for a leader; a blocking call without a timeout waits indefinitely",
            )

    async def timed(operation: Operation[Any], *arguments: Any, **options: Any) -> Any:
        started = now()
        try:
            return await request(operation, *arguments, **options)
        finally:
            log(operation, started)

    def timed_future(operation: Operation[Any], *arguments: Any) -> Any:
        started, future = now(), request(operation, *arguments)
        future.add_done_callback(lambda _: log(operation, started))
        return future

    setattr(owner, method, timed if inspect.iscoroutinefunction(request) else timed_future)


def _first_name(operation: Operation[Any]) -> str:
    """Return the path of the operation's first object, or "" if it has only a fencing token or session."""
    if operation.needs is Needs.OWN_SESSION:
        return path_of(getattr(operation, "name", b"")) or ""
    return next((each.pattern for each in required_permissions(operation)), "")
