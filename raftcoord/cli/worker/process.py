"""A worker process: `python -m raftcoord.cli.worker.process DESCRIPTOR SETTINGS`.

`work` runs on the main thread, as in a script. A timer on the client's event loop looks for hung jobs, and
writes the reports. It costs a job nothing, and its silence shows that a job blocks the loop or holds the GIL.
"""

import asyncio
import contextlib
import faulthandler
import functools
import importlib.util
import inspect
import io
import logging
import os
import pkgutil
import signal
import sys
import time
import traceback
from collections.abc import Buffer, Sequence
from typing import Any, Final, override

import msgspec

import raftcoord
from raftcoord import aio
from raftcoord.cli.exits import Exit
from raftcoord.cli.output import redirect_to_devnull
from raftcoord.cli.worker.messages import HUNG_AFTER_S, TICK_S, Phase, Report, Session, Settings
from raftcoord.client.addresses import address_from_environment, namespace_from_environment
from raftcoord.client.client import AsyncClientBase, registry
from raftcoord.client.current.target import Target
from raftcoord.client.deadline import Deadline
from raftcoord.client.process import green
from raftcoord.objects.queue.handles.batch import Isolation, _isolation_by_client
from raftcoord.objects.queue.handles.validity import ClaimState, watch
from raftcoord.objects.queue.handles.work import Worker
from raftcoord.objects.queue.operations import Claimed
from raftcoord.protocol.errors import NotConnected, Rejected
from raftcoord.protocol.sanitize import sanitize_error
from raftcoord.runtime.standard_streams import reserve_standard_descriptors
from raftcoord.sync.client import clients_in_use

assert sys.platform != "win32"  # the command refuses to run there

_LOG_FORMAT: Final = "%(asctime)s %(levelname)s %(process)d %(name)s %(message)s"
_OWN_PACKAGES: Final = frozenset({"__main__", "asyncio", "importlib", "pkgutil", "raftcoord"})
_STRICT_ISOLATION_S: Final = 600.0  # twice the longest retry backoff


class _StrictIsolation(Isolation):
    """Runs every suspect alone (invariant 7). It expires, because ordinary timeouts then stall other jobs."""

    def __init__(self) -> None:
        super().__init__()
        self._expires_at = time.monotonic() + _STRICT_ISOLATION_S

    @override
    async def split(
        self, granted: Sequence[Claimed], states: Sequence[ClaimState], position: int, deadline: Deadline
    ) -> int:
        kept = await super().split(granted, states, position, deadline)
        states[0].runs_alone |= position == 0 and time.monotonic() < self._expires_at
        return kept


class _Process:
    def __init__(self, pipe: int, settings: Settings) -> None:
        self._pipe, self._settings, self._pid = pipe, settings, os.getpid()
        self._report, self._lock = Report(), green.native_rlock()
        self._handle: Any = None  # the asyncio `Queue` or `QueueGroup`
        self._lost_at: dict[ClaimState, float] = {}

    def run(self) -> None:
        try:
            handler, queue, rate = _import_application(self._settings)
            logging.basicConfig(format=_LOG_FORMAT)  # unless the application has configured logging
            if any(map(inspect.iscoroutinefunction, (handler, type(handler).__call__))):
                asyncio.run(self._work(handler, queue, rate))
            else:
                queue, rate = self._open(raftcoord, queue, rate)
                queue.client.run(self._start_reports())
                queue.work(handler, concurrency=self._settings.concurrency, rate=rate)
        except BaseException as error:
            if os.getpid() != self._pid:  # a job has forked
                raise
            self._report_error(error)
        self._send(Phase.ENDED)

    async def _work(self, handler: Any, queue: Any, rate: Any) -> None:
        queue, rate = self._open(aio, queue, rate)
        await self._start_reports()
        try:
            await queue.work(handler, concurrency=self._settings.concurrency, rate=rate)
        finally:
            await queue.client.close()

    def _open(self, api: Any, queue: Any, rate: Any) -> tuple[Any, Any]:
        """Return the queue, and the rate limit or None. From now on, a signal drains this process."""
        queue, rate = (each() if inspect.isroutine(each) else each for each in (queue, rate))
        if names := self._settings.queues:
            queue = api.Queue(names[0]) if len(names) == 1 else api.QueueGroup(names)
        if not isinstance(queue, api.Queue | api.QueueGroup):
            kind = "an async" if api is aio else "a blocking"
            prefix = "aio." if isinstance(queue, aio.Queue | aio.QueueGroup) else ""
            found = prefix + type(queue).__name__
            raise TypeError(f"{kind} handler needs a {api.__name__}.Queue or QueueGroup, not {found}")
        if rate is None and self._settings.rate_from:
            raise TypeError("rate must be a RateLimit, not None")
        own = Target(queue.client.address, queue.client.namespace)
        given = Target(address_from_environment() or "", namespace_from_environment() or own.namespace)
        if given.is_other_cluster(own) or given.namespace != own.namespace:
            raise ValueError(f"the application's client uses {own}, but the command uses {given}")
        self._handle = getattr(queue, "_aio", queue)
        if self._settings.is_replacement:
            _isolation_by_client[self._handle.client] = _StrictIsolation()
        for signum in signal.SIGTERM, signal.SIGINT:
            previous = signal.signal(signum, lambda *_: self._handle._stop.trip()) or signal.SIG_DFL
            # Otherwise a job's forked child would ignore `terminate()`.
            os.register_at_fork(after_in_child=functools.partial(signal.signal, signum, previous))
        return queue, rate

    def _report_error(self, error: BaseException) -> None:
        is_loading, code = self._report.phase is Phase.LOADING, Exit.OK
        if isinstance(error, Rejected):  # such as a refused token, or a deleted queue
            code = Exit.NO
        elif isinstance(error, TypeError | ValueError) or (
            is_loading and not isinstance(error, NotConnected)
        ):
            code = Exit.USAGE
        what = f"{'load' if is_loading else 'run'} {self._settings.handler}"
        text = sanitize_error(f"raftcoord: cannot {what}: {type(error).__name__}: {error}")
        trace = error.__traceback__
        while trace and trace.tb_frame.f_globals.get("__name__", "").partition(".")[0] in _OWN_PACKAGES:
            trace = trace.tb_next
        if trace and isinstance(error, Exception):  # the application has raised it
            text = "".join(traceback.format_exception(type(error), error, trace)) + text
        elif is_loading and isinstance(error, ModuleNotFoundError):
            text += f". Name a module in {os.getcwd()} or on PYTHONPATH, without `.py`"
        self._send(Phase.ENDED, text, code)

    async def _start_reports(self) -> None:
        # A new session is reported at once, because its first job may take the GIL before the next tick.
        self._handle.client.add_listener(lambda _: self._send(Phase.WORKING))
        self._tick()

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        loop.call_later(TICK_S, self._tick)
        worker = self._handle._stop.worker()
        self._send(self._check_jobs(worker, loop.time()) if worker else Phase.WORKING)

    def _check_jobs(self, worker: Worker, now: float) -> Phase:
        jobs = worker.running
        if unwatched := [job for job in jobs if job.is_held and not job.is_watched]:
            watch(unwatched)
        # A job that has ended its own claim does not need the session any more.
        lost = [job for job in jobs if job.is_lost and (job.revocation or job._holds)]
        self._lost_at = {job: self._lost_at.get(job, now) for job in lost}
        if not (hung := sum(now - since >= HUNG_AFTER_S for since in self._lost_at.values())):
            return Phase.WORKING
        self._handle._stop.trip()
        return Phase.STUCK if hung == len(jobs) and not worker.send_outcomes() else Phase.REPLACING

    def _send(self, phase: Phase, error: str = "", code: int = 0) -> None:
        """Write a line to the supervisor. Thread-safe."""
        if os.getpid() != self._pid:
            return
        with self._lock, contextlib.suppress(BrokenPipeError):  # the reaper is about to kill this process
            if (previous := self._report).phase is not Phase.ENDED:
                sessions = self._sessions() if self._handle is not None else []
                self._report = Report(max(phase, previous.phase), sessions, error, code)
            line = (b"" if self._report == previous else msgspec.json.encode(self._report)) + b"\n"
            while line:
                line = line[os.write(self._pipe, line) :]

    def _sessions(self) -> list[Session]:
        """Return the sessions of all clients, since a job may hold a lock through any of them."""
        own, keys = self._handle.client, [source.key for source in self._handle._sources]
        clients: list[AsyncClientBase] = [own, *clients_in_use(), *registry.clients, *registry.shared_clients]
        sessions = []
        for client in dict.fromkeys(clients):
            if (core := client._cores.in_this_process()) and (session := core.session).id:
                token, queues = client._token.describe(), keys if client is own else []
                sessions.append(Session(session.id, session.nonce, client.address, token, queues))
        return sessions


def _import_application(settings: Settings) -> list[Any]:
    """Return the handler, and what `--queue-from` and `--rate-from` name."""
    if os.environ.get("DJANGO_SETTINGS_MODULE") and importlib.util.find_spec("django"):
        importlib.import_module("django").setup()  # a model cannot be imported earlier
    handler = pkgutil.resolve_name(settings.handler)
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError("the handler is a generator, so calling it would not do the job")
    return [
        handler,
        *(pkgutil.resolve_name(path) if path else None for path in (settings.queue_from, settings.rate_from)),
    ]


class _Output(io.FileIO):
    """A standard stream that outlives its reader. Otherwise every job that prints would fail."""

    def write(self, data: Buffer, /) -> int:
        try:
            return super().write(data)
        except BrokenPipeError:
            redirect_to_devnull(self)
            return super().write(data)


def main() -> None:
    pipe, settings = int(sys.argv[1]), msgspec.json.decode(sys.argv[2], type=Settings)
    sys.argv[:] = [settings.handler.partition(":")[0]]  # the default name of the clients
    sys.path.insert(0, os.getcwd())
    os.set_inheritable(pipe, False)
    reserve_standard_descriptors()
    for name in "stdout", "stderr":
        if stream := getattr(sys, name):  # line-buffered, or a kill would lose the last output
            raw = io.BufferedWriter(_Output(stream.fileno(), "w", closefd=False))
            setattr(sys, name, io.TextIOWrapper(raw, stream.encoding, stream.errors, line_buffering=True))
    faulthandler.register(signal.SIGQUIT, 2)  # shows where a job hangs, and needs no GIL
    _Process(pipe, settings).run()


if __name__ == "__main__":
    main()
