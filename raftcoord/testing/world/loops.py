"""Event loops that programs run on their threads: those of asyncio, which wait in simulated time.

Invariants:
  1. Tasks and futures are hashed by when they were made, and not by where they are in memory. So the sets
     that `asyncio.wait` returns have the same order in every process that runs a seed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import count
from typing import Any, Final, TypeVar

from raftcoord.runtime.network import ProtocolFactory
from raftcoord.testing.world.network import HostNetwork, SimNetwork
from raftcoord.testing.world.process import Process, ProcessLoop
from raftcoord.testing.world.threads import ThreadGate, current_process, pause

_T = TypeVar("_T")
_numbers: Final = count()


class SimTask(asyncio.Task[_T]):
    """A task with a number."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._number = next(_numbers)
        super().__init__(*arguments, **options)

    def __hash__(self) -> int:
        return self._number


class SimFuture(asyncio.Future[_T]):
    """A future with a number."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._number = next(_numbers)
        super().__init__(*arguments, **options)

    def __hash__(self) -> int:
        return self._number


class _Selector:
    """Waits for the time, and for other threads: there is nothing else for which a loop could wait."""

    def __init__(self) -> None:
        self._is_woken = False
        self._waiting: tuple[ThreadGate, object] | None = None

    def select(self, timeout: float | None) -> list[Any]:
        """Wait until `wake` is called, or for so many seconds."""
        if not self._is_woken and (timeout is None or timeout > 0):
            pause(timeout, self._register)
            self._waiting = None
        self._is_woken = False
        return []

    def _register(self, gate: ThreadGate, end: object) -> None:
        self._waiting = gate, end

    def wake(self) -> None:
        """Let the loop go on; from any thread."""
        self._is_woken = True
        if self._waiting is not None:
            (gate, end), self._waiting = self._waiting, None
            gate.process.loop.call_soon(gate.resume, end)

    def close(self) -> None:
        """Do nothing."""


class ThreadLoop(asyncio.BaseEventLoop):
    """What `asyncio.new_event_loop` makes in a simulated process."""

    def __init__(self) -> None:
        super().__init__()
        process = current_process()
        assert process is not None
        self.sim_process = process
        self._selector = _Selector()
        self.set_task_factory(_new_task)

    def time(self) -> float:
        """Return the time of the host."""
        return self.sim_process.clock.now()

    def create_future(self) -> asyncio.Future[Any]:
        """Return one that belongs to this loop."""
        return SimFuture(loop=self)

    def _process_events(self, events: object) -> None:
        """There are none."""

    def _write_to_self(self) -> None:
        self._selector.wake()

    def add_signal_handler(self, sig: int, callback: Any, *args: Any) -> None:  # type: ignore[override]
        """Do nothing: simulated processes get no signals. They are killed without a word."""

    def remove_signal_handler(self, sig: int) -> bool:
        """Do nothing."""
        return False


def _new_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    return SimTask(work, loop=loop, **options)


class _ThreadProcessView:
    """A process as a connection sees it whose protocol runs on a loop of the program."""

    def __init__(self, process: Process, loop: ThreadLoop) -> None:
        self._process, self.loop = process, _Callbacks(loop)
        self.name = process.name

    @property
    def is_alive(self) -> bool:
        return self._process.is_alive

    @property
    def now(self) -> float:
        return self._process.now


class _Callbacks:
    """The part of a loop that the network uses."""

    def __init__(self, loop: ThreadLoop) -> None:
        self._loop = loop
        self.create_future = loop.create_future

    def call_soon(self, function: Callable[..., object], *arguments: Any) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(function, *arguments)


class ProgramNetwork(HostNetwork):
    """The network as a program sees it, whichever of its loops a connection belongs to.

    Args:
        servers: the addresses that there are. Others, such as those of production, lead to one of these.
    """

    def __init__(
        self, network: SimNetwork, process: Process, host: str, servers: list[tuple[str, int]]
    ) -> None:
        super().__init__(network, process, host)
        self._program_process, self._servers = process, servers
        self._redirects: dict[tuple[str, int], tuple[str, int]] = {}

    def _current_network(self) -> HostNetwork:
        loop: Any = asyncio.get_running_loop()
        if isinstance(loop, ProcessLoop):
            return HostNetwork(self._network, self._program_process, self._host)
        process: Any = _ThreadProcessView(self._program_process, loop)
        return HostNetwork(self._network, process, self._host)

    async def connect(
        self, factory: ProtocolFactory, host: str, port: int, **options: Any
    ) -> tuple[Any, Any]:
        """See `Network.connect`."""
        address = host, port
        if address not in self._servers:
            address = self._redirects.setdefault(
                address, self._servers[len(self._redirects) % len(self._servers)]
            )
        return await self._current_network().connect(factory, *address, **options)

    def look_up(self, host: str) -> asyncio.Future[list[str]]:
        """See `Network.look_up`."""
        return self._current_network().look_up(host)
