"""Event loops for programs' own threads: asyncio's real loop, with a selector that waits in simulated time.

Invariants:
  1. Tasks and futures hash by creation order, not by address, so the sets that `asyncio.wait` returns iterate
     in the same order in every run of a seed.
"""

import asyncio
import weakref
from collections.abc import Callable
from itertools import count
from typing import Any, Final, TypeVar

from raftcoord.runtime.network import ProtocolFactory
from raftcoord.testing.world.network import HostNetwork, SimNetwork
from raftcoord.testing.world.process import Process, ProcessLoop
from raftcoord.testing.world.threads import ThreadGate, current_process, pause, report_uncaught

_T = TypeVar("_T")
_numbers: Final = count()
_tasks: Final[weakref.WeakSet[asyncio.Task[Any]]] = weakref.WeakSet()  # of all `ThreadLoop`s


class SimTask(asyncio.Task[_T]):
    """A task with a deterministic hash."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._number = next(_numbers)
        super().__init__(*arguments, **options)

    def __hash__(self) -> int:
        return self._number


class SimFuture(asyncio.Future[_T]):
    """A future with a deterministic hash."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._number = next(_numbers)
        super().__init__(*arguments, **options)

    def __hash__(self) -> int:
        return self._number


class _Selector:
    """A selector without I/O: it waits only for a timeout or for a wake-up from another thread."""

    def __init__(self) -> None:
        self._is_woken = False
        self._waiting: tuple[ThreadGate, object] | None = None

    def select(self, timeout: float | None) -> list[Any]:
        """Wait until `wake` is called or `timeout` simulated seconds have passed."""
        if not self._is_woken and (timeout is None or timeout > 0):
            pause(timeout, self._register)
            self._waiting = None
        self._is_woken = False
        return []

    def _register(self, gate: ThreadGate, end: object) -> None:
        self._waiting = gate, end

    def wake(self) -> None:
        """Interrupt `select`. May be called from any thread."""
        self._is_woken = True
        if self._waiting is not None:
            (gate, end), self._waiting = self._waiting, None
            gate.process.loop.call_soon(gate.resume, end)

    def close(self) -> None:
        """Do nothing: the selector holds no resources."""


class ThreadLoop(asyncio.BaseEventLoop):
    """The loop that `asyncio.new_event_loop` returns in a simulated process."""

    def __init__(self) -> None:
        super().__init__()
        process = current_process()
        assert process is not None
        self.sim_process = process
        self._selector = _Selector()

    def time(self) -> float:
        """Return the simulated host's monotonic time."""
        return self.sim_process.clock.now()

    def create_future(self) -> asyncio.Future[Any]:
        """Return a future with a deterministic hash."""
        return SimFuture(loop=self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        """Return a task with a deterministic hash. A task factory would make `work` forgo eager starts."""
        options["name"] = self.sim_process.scheduler.task_name(options.get("name"))
        if self.get_task_factory() is not None or self.is_closed():
            return super().create_task(coro, **options)
        task: asyncio.Task[Any] = SimTask(coro, loop=self, **options)
        _tasks.add(task)
        return task

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Report an exception that no code has handled, then log it as usual."""
        if (error := context.get("exception")) is not None:
            report_uncaught(self.sim_process, "task", error)
        super().default_exception_handler(context)

    def _process_events(self, events: object) -> None:
        """Do nothing: there are no I/O events."""

    def _write_to_self(self) -> None:
        self._selector.wake()

    def add_signal_handler(self, sig: int, callback: Any, *args: Any) -> None:  # type: ignore[override]
        """Do nothing: simulated processes receive no signals, and are killed without warning."""

    def remove_signal_handler(self, sig: int) -> bool:
        """Return False: no handler is ever installed."""
        return False


def report_failed_tasks() -> None:
    """Report the exceptions that were never retrieved. asyncio only does so when it collects the task."""
    for task in list(_tasks):
        loop: Any = task.get_loop()
        if task._log_traceback and (error := task._exception) is not None:
            report_uncaught(loop.sim_process, "task", error)


class _ThreadProcessView:
    """A view of a process that routes a connection's callbacks to one of its `ThreadLoop`s."""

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
    """The subset of the event loop interface that the network uses."""

    def __init__(self, loop: ThreadLoop) -> None:
        self._loop = loop
        self.create_future = loop.create_future

    def call_soon(self, function: Callable[..., object], *arguments: Any) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(function, *arguments)


class ProgramNetwork(HostNetwork):
    """A program's view of the network. Each connection belongs to the loop that opened it.

    Args:
        servers: the simulated replicas' addresses. Any other address, such as a production one, is redirected
            to one of them.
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
        address = host, port
        if address not in self._servers:
            address = self._redirects.setdefault(
                address, self._servers[len(self._redirects) % len(self._servers)]
            )
        return await self._current_network().connect(factory, *address, **options)

    def look_up(self, host: str) -> asyncio.Future[list[str]]:
        return self._current_network().look_up(host)
