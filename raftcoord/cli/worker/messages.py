"""What the supervisor and a worker process tell each other."""

from enum import IntEnum, auto
from typing import Any, Final

from msgspec import Struct

TICK_S: Final = 0.1  # a process writes a line this often: a `Report` in JSON, or nothing if it is unchanged
HUNG_AFTER_S: Final = 2.0  # how long a job may run on without its claim


class Settings(Struct, frozen=True):
    """The options that a process receives as its argument."""

    handler: str
    concurrency: int
    queues: tuple[str, ...]
    queue_from: str | None
    rate_from: str | None
    is_replacement: bool = False  # of a process that was killed for a hung job


class Phase(IntEnum):
    """Where a process is in its life cycle. It never goes back."""

    LOADING = auto()
    WORKING = auto()
    REPLACING = auto()  # a job hangs, so the process claims no more, and its other jobs finish
    STUCK = auto()  # only hung jobs are left, and the cluster has confirmed the other outcomes
    ENDED = auto()  # `work` has ended, or the application could not be loaded


class Session(Struct, frozen=True):
    """What another process needs to act in a session."""

    id: int
    nonce: bytes
    address: str
    token: dict[str, Any]  # a `TokenSource` description
    queues: list[bytes]  # the keys that `work` claims from in this session


class Report(Struct, frozen=True):
    """The state of a process."""

    phase: Phase = Phase.LOADING
    sessions: list[Session] = []
    error: str = ""  # why it has ended, ready to print
    code: int = 0  # the command's exit code, if a restart would only repeat the error
