"""An item's last failure in the client: `DeliveryFailure`, and the bounded reason that a nack sends.

Invariants:
  1. Describing an exception never raises, so a failed item is always nacked.
  2. A reason may contain secrets. It never appears in a log, and `repr` leaves it out.
"""

import asyncio
import contextlib
import re
import traceback
from collections import deque
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from raftcoord.client.client import AsyncClientBase
from raftcoord.objects.queue.operations import (
    ERROR_TYPE_BYTES_MAX,
    INTERRUPTED,
    NO_REASON,
    REASON_BYTES_MAX,
    LastFailure,
    Nack,
    NackExplained,
    Reason,
)
from raftcoord.protocol.public import public

_FRAMES: Final = 8
_RELATED_MAX: Final = 100  # exceptions visited in chains and groups
_MEMBERS_MAX: Final = 4  # per group
_NOTES_MAX: Final = 4  # per exception
_LINE_BYTES_MAX: Final = 160
_RELATED_BYTES_MAX: Final = REASON_BYTES_MAX * 3 // 4  # leaves space for the exception's own frames
_ELLIPSIS: Final = "…".encode()
_INTERRUPTIONS: Final = (SystemExit, KeyboardInterrupt, GeneratorExit, asyncio.CancelledError)
_TEXT_BY_CAUSE: Final = {
    "nack": "nacked without a reason",
    "session_expired": "the claim expired: the worker crashed, stalled or lost its connection",
    "session_ended": "the worker's session ended before it acknowledged the item",
    "timed_out": "timed out",
    "taken_back": "taken back by an operator",
    "rejected": "rejected without a reason",
    "skipped": "skipped by an operator",
}


@public("raftcoord")
class DeliveryFailure(NamedTuple):
    """Why an item's latest failed delivery failed. `str(failure)` is a summary. Long texts are truncated.

    Attributes:
        cause: "nack" if the worker raised an exception or called `nack`, "session_expired" if it stopped
            renewing its session, "session_ended" if the session ended otherwise, such as by `close`,
            "timed_out" if the queue's `time_limit` passed, "taken_back" after `Queue.take_back`, "rejected"
            after `Claim.reject`, or "skipped" after `Queue.skip`.
        ago_s: seconds from the failure until the item was claimed or listed.
        worker: the name of the worker's client; "" if unknown.
        session_id: the worker's session; 0 if the item was skipped while it was waiting.
        error_type: the exception's class, such as "ValueError"; "" without an exception.
        message: the exception's message, or the `reason` passed to `nack` or `reject`.
        details: the innermost frames, notes and causes of the exception, or the end of a command's
            standard error.
    """

    cause: str
    ago_s: float
    worker: str
    session_id: int
    error_type: str
    message: str
    details: str

    def __repr__(self) -> str:
        return f"<DeliveryFailure {self.error_type or self.cause} worker={self.worker!r} ago_s={self.ago_s}>"

    def __str__(self) -> str:
        text = ": ".join(filter(None, (self.error_type, self.message)))
        return text or _TEXT_BY_CAUSE.get(self.cause, self.cause)


def decode_failure(fields: Sequence[Any] | None = None) -> DeliveryFailure | None:
    """Decode the optional last element of an item in a response."""
    if fields is None:
        return None
    cause, ago_ms, session_id, *texts = LastFailure._make(fields)
    worker, error_type, message, details = (text.decode(errors="replace") for text in texts)
    return DeliveryFailure(cause, ago_ms / 1000, worker, session_id, error_type, message, details)


class Described(BaseException):
    """Stands in for an exception whose reason is already built, so that the loop thread runs no `__str__`."""

    def __init__(self, reason: Reason) -> None:
        super().__init__()
        self.reason = reason


def described(cause: str | BaseException | None) -> Described | None:
    """Build the reason for a nack in the calling thread. Raises TypeError."""
    return None if cause is None else Described(reason_of(cause))


def reason_of(cause: str | BaseException | None) -> Reason:
    """Convert the `reason` argument of `nack` or `reject`. Raises TypeError."""
    if cause is None:
        return NO_REASON
    if isinstance(cause, str):
        return bounded_reason(cause)
    if isinstance(cause, Described):
        return cause.reason
    if not isinstance(cause, BaseException):
        raise TypeError(f"reason must be a str or an exception, not {type(cause).__qualname__}")
    main = cause
    while isinstance(main, BaseExceptionGroup):  # its own message only counts the exceptions
        main = main.exceptions[0]
    summary = "\n".join(_fit(_related_lines(cause, main), _RELATED_BYTES_MAX))
    # The summary comes last, because truncation keeps the end.
    details = "\n".join(filter(None, (*_frames(main, _FRAMES), summary)))
    build = interruption_reason if isinstance(main, _INTERRUPTIONS) else bounded_reason
    return build(_message(main), details, error_type=_type_name(main))


def _message(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "<exception str() failed>"


def _type_name(error: BaseException) -> str:
    kind = type(error)
    return ("" if kind.__module__ in ("builtins", "__main__") else f"{kind.__module__}.") + kind.__qualname__


def _frames(error: BaseException, count: int) -> list[str]:
    """Return the innermost frames, without source lines: reading them would block the event loop."""
    return [
        f'File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}'
        for frame, line in deque(traceback.walk_tb(error.__traceback__), count)
    ]


def _related_lines(raised: BaseException, main: BaseException) -> list[str]:
    """Describe the notes, group members and causes of an exception. A chain ends with its root cause."""
    lines: list[str] = []
    pending, seen = [("Group", raised)], set[int]()
    with contextlib.suppress(Exception):  # invariant 1: any attribute may be a property that raises
        while pending and len(seen) < _RELATED_MAX:
            label, error = pending.pop()
            if id(error) in seen:
                continue
            seen.add(id(error))
            if type(error).__name__.endswith("RemoteTraceback"):  # a process pool's traceback, as text
                lines += _remote_lines(_message(error))
            elif error is not main:
                lines += [f"{label}: {_type_name(error)}: {_message(error)}", *_frames(error, 1)]
            lines += [f"Note: {note}" for note in getattr(error, "__notes__", ())[:_NOTES_MAX]]
            if error.__cause__ is not None:
                pending.append(("Caused by", error.__cause__))
            elif error.__context__ is not None and not error.__suppress_context__:
                pending.append(("While handling", error.__context__))
            if isinstance(error, BaseExceptionGroup):
                pending += [("In the group", each) for each in error.exceptions[:_MEMBERS_MAX]]
    return lines


def _remote_lines(text: str) -> list[str]:
    """Return the end of the first traceback in a formatted chain, which is the root cause's."""
    first = re.split(r"\n\n(?:The above exception|During handling)", text.strip('\n"'), maxsplit=1)[0]
    lines = [line.strip() for line in first.splitlines() if not line.startswith("    ")]
    return ["In the worker process:", *lines[-_FRAMES:]]


def _fit(lines: list[str], bytes_max: int) -> list[str]:
    """Shorten each line, and keep the last lines that fit."""
    kept: list[str] = []
    for line in reversed(lines):
        short = _truncate(line, _LINE_BYTES_MAX, keep_end=line.startswith('File "'))
        bytes_max -= len(short) + 1
        if bytes_max < 0:
            break
        kept.append(short.decode())
    return kept[::-1]


def bounded_reason(message: str, details: str = "", *, error_type: str = "") -> Reason:
    """Truncate the texts to their limits. Keeps the start of `message`, and the end of `details`."""
    return Reason(
        _truncate(error_type, ERROR_TYPE_BYTES_MAX, keep_end=True),
        _truncate(message, REASON_BYTES_MAX, keep_end=False),
        _truncate(details, REASON_BYTES_MAX, keep_end=True),
    )


def interruption_reason(message: str, details: str = "", *, error_type: str = "") -> Reason:
    """Like `bounded_reason`, for a worker that is shutting down. Its job does not count as failing."""
    return bounded_reason(message, f"{details}\n{INTERRUPTED.decode()}".lstrip(), error_type=error_type)


def _truncate(text: str, bytes_max: int, *, keep_end: bool) -> bytes:
    text = text[-bytes_max - 1 :] if keep_end else text[: bytes_max + 1]
    encoded = text.encode(errors="backslashreplace")  # a file name can contain lone surrogates
    if len(encoded) <= bytes_max:
        return encoded
    kept_bytes = bytes_max - len(_ELLIPSIS)
    kept = (encoded[-kept_bytes:] if keep_end else encoded[:kept_bytes]).decode(errors="ignore").encode()
    return _ELLIPSIS + kept if keep_end else kept + _ELLIPSIS


def nack_operation(
    client: AsyncClientBase, key: bytes, fence: int, delay_ms: int | None, reason: Reason
) -> Nack:
    """Build a nack.

    A client that records no failures only says whether it was interrupted, which reveals no user data.
    """
    if not client._records_failures:
        reason = interruption_reason("") if INTERRUPTED in reason.details else NO_REASON
    if reason == NO_REASON:
        return Nack(key, fence, delay_ms)
    return NackExplained(key, fence, delay_ms, reason)
