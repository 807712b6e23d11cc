"""What the supervisor and a worker process tell each other."""

from enum import IntEnum, auto
from typing import Any, Final

from msgspec import Struct

TICK_S: Final = 0.1  # a process writes a line this often: a `Report` in JSON, or nothing if it is unchanged
HUNG_AFTER_S: Final = 2.0  # how long a job may run on without its claim


class Settings(Struct, frozen=True, omit_defaults=True):
    """The command line, which a process receives as its argument.

    Attributes:
        address, namespace: set only if they were given as options.
        is_restart: the application has been loaded before, so a failed import is probably an outage.
    """

    handler: str
    concurrency: int = 1
    queues: tuple[str, ...] = ()
    queue_from: str | None = None
    rate_from: str | None = None
    address: str | None = None
    namespace: str | None = None
    is_restart: bool = False


class Phase(IntEnum):
    """Where a process is in its life cycle. It never goes back."""

    LOADING = auto()
    WORKING = auto()
    REPLACING = auto()  # a job hangs, so the process claims no more, and its other jobs finish
    STUCK = auto()  # only hung jobs are left, and the cluster has confirmed the other outcomes
    ENDED = auto()  # `work` has ended, or the application could not be loaded


class Session(Struct, frozen=True):
    """What another process needs to act in a session.

    Attributes:
        token: a `TokenSource` description.
        queues: the keys of the queues that `work` claims from in this session.
    """

    id: int
    nonce: bytes
    address: str
    token: dict[str, Any]
    queues: list[bytes]


class Failure(Struct, frozen=True):
    """Why a process has ended.

    Attributes:
        code: the command's exit code, or None if the process should be restarted.
        traceback: set if the error is the application's.
    """

    message: str
    code: int | None
    traceback: str = ""


class Report(Struct, frozen=True):
    """The state of a process."""

    phase: Phase = Phase.LOADING
    sessions: list[Session] = []
    failure: Failure | None = None
