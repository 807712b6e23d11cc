"""What the measurements need to know of a system.

Invariants:
  1. Every system gets the same values, connections and durability: a write is on the disk of a majority, or
     of the only server, before it is answered.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, TypeAlias

from benchmarks.systems.zones import Members

Step: TypeAlias = Callable[[], Coroutine[Any, Any, Any]]


class RunningCluster(Protocol):
    """Servers with empty data. `address` is where clients are served best."""

    @property
    def address(self) -> str: ...

    @property
    def pids(self) -> list[int]: ...


class Driver(Protocol):
    """One connection to the system under load."""

    async def connect(self) -> None: ...

    async def prepare(self, measure: str, key: str, value: bytes) -> Step:
        """Return the coroutine function that makes one measured step; `measure` is one of the system's."""

    async def close(self) -> None: ...


class NotifyingDriver(Driver, Protocol):
    """A driver of a system that tells its clients what others have changed or published."""

    async def notify(self, measure: str, key: str, value: bytes) -> None:
        """Tell those who listen a value: `measure` is "watch" or "publish"."""

    async def listen(self, measure: str, key: str, heard: Callable[[bytes], None]) -> None:
        """Call a function with each value that is told, until this is cancelled."""


@dataclass(frozen=True, slots=True)
class Setup:
    """How many generator processes drive a system, and on which event loop."""

    processes: int
    use_uvloop: bool

    def __str__(self) -> str:
        loop = "uvloop" if self.use_uvloop else "asyncio's own loop"
        return f"{self.processes} generator process{'es' * (self.processes > 1)} on {loop}"


@dataclass(frozen=True, slots=True, kw_only=True)
class System:
    """One system, and how to use it.

    Attributes:
        version: returns that of the servers; None if something is not installed.
        package: what to install then.
        start: runs new servers with their data in a folder.
        members: how to run them in three zones; None if that is not measured.
        connect: makes a driver for an address. Only generators call it: it imports the client.
        measures: what a driver can be asked to do.
        setups: the ways to drive it that are tried.
        warmup_s: how long each load runs before it is measured.
        connections_max: more than this many clients do not fit on one machine.
    """

    name: str
    version: Callable[[], str | None]
    package: str
    start: Callable[[Path], AbstractContextManager[RunningCluster]]
    members: Members | None = None
    connect: Callable[[str], Driver]
    measures: frozenset[str]
    setups: tuple[Setup, ...] = (Setup(1, True), Setup(2, True))
    warmup_s: float = 0.5
    connections_max: int = 10_000
