"""Formats exceptions for logs without leaking the user data that their messages may contain."""

import errno
import mmap
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_OWN_PACKAGE: Final = __name__.partition(".")[0]
_PROBE_BYTES: Final = 64 << 20  # a thread's stack, plus what the failed call may have freed


def iter_causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception and then its chain of causes."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def is_out_of_memory(error: BaseException | None) -> bool:
    """Whether `error`, or any of its causes, is a MemoryError, ENOMEM, or a thread that got no stack."""
    return any(
        isinstance(cause, MemoryError)
        or (isinstance(cause, OSError) and cause.errno == errno.ENOMEM)
        or _lacks_stack(cause)
        for cause in iter_causes(error)
    )


def _lacks_stack(error: BaseException) -> bool:
    """Whether a thread failed to start for lack of memory. A limit on threads raises the same error."""
    if type(error) is RuntimeError and error.args == ("can't start new thread",):
        try:
            mmap.mmap(-1, _PROBE_BYTES, access=mmap.ACCESS_COPY).close()  # RLIMIT_DATA ignores shared maps
        except MemoryError, OSError:
            return True
    return False


def describe_error(error: BaseException) -> str:
    """Return the message of a raftcoord error or OSError; for any other, only its type and location."""
    if isinstance(error, OSError) or type(error).__module__.partition(".")[0] == _OWN_PACKAGE:
        return str(error) or type(error).__name__
    frames = traceback.extract_tb(error.__traceback__, -1) if error.__traceback__ else ()
    locations = [f" in {Path(frame.filename).name}, line {frame.lineno}" for frame in frames]
    return f"unexpected {type(error).__name__}{''.join(locations)}"


def format_redacted_traceback(error: BaseException) -> str:
    """Format the tracebacks of an exception and its causes with redacted messages, root cause first."""
    parts = [
        "".join([*traceback.format_tb(cause.__traceback__), describe_error(cause)])
        for cause in iter_causes(error)
    ]
    return "\nThis caused:\n".join(reversed(parts))
