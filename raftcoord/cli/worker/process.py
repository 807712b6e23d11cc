"""A worker process: `python -m raftcoord.cli.worker.process DESCRIPTOR SETTINGS`.

`work` runs on the main thread, as in a script. A timer on the client's event loop looks for hung jobs, and
writes the reports. It costs a job nothing, and its silence shows that a job blocks the loop or holds the GIL.
"""

import asyncio
import contextlib
import faulthandler
import functools
import io
import logging
import os
import signal
import sys
import traceback
from collections.abc import Buffer
from typing import Any, Final

import msgspec

from raftcoord.cli.exits import CommandError, Exit
from raftcoord.cli.output import redirect_to_devnull
from raftcoord.cli.worker.application import Application
from raftcoord.cli.worker.messages import HUNG_AFTER_S, TICK_S, Failure, Phase, Report, Session, Settings
from raftcoord.client.client import AsyncClientBase, registry
from raftcoord.client.process import green
from raftcoord.objects.queue.handles.validity import ClaimState, watch
from raftcoord.objects.queue.handles.work import Worker
from raftcoord.protocol.errors import NotConnected, RaftcoordError, Rejected
from raftcoord.runtime.standard_streams import reserve_standard_descriptors
from raftcoord.sync.client import clients_in_use

_LOG_FORMAT: Final = "%(asctime)s %(levelname)s %(process)d %(name)s %(message)s"


class _Process:
    def __init__(self, pipe: int, settings: Settings) -> None:
        self._pipe, self._settings, self._pid = pipe, settings, os.getpid()
        self._report, self._lock = Report(), green.native_rlock()
        self._handle: Any = None  # the asyncio `Queue` or `QueueGroup`
        self._lost_at: dict[ClaimState, float] = {}

    def run(self) -> None:
        try:
            application = Application(self._settings)
            logging.basicConfig(format=_LOG_FORMAT)  # unless the application has configured logging
            if application.is_async:
                asyncio.run(self._work(application))
            else:
                queue, work = self._prepare(application)
                queue.client.run(self._start_reports())
                work()
        except BaseException as error:
            if os.getpid() != self._pid:  # a job has forked
                raise
            self._send(Phase.ENDED, self._failure_of(error))
            sys.exit(Exit.NO)
        self._send(Phase.ENDED)

    async def _work(self, application: Application) -> None:
        queue, work = self._prepare(application)
        await self._start_reports()
        try:
            await work()
        finally:
            await queue.client.close()

    def _prepare(self, application: Application) -> tuple[Any, functools.partial[Any]]:
        """Return the queue and its `work` call. From now on, a signal drains this process."""
        queue, rate = application.open()
        self._handle = getattr(queue, "_aio", queue)
        for signum in signal.SIGTERM, signal.SIGINT:
            previous = signal.signal(signum, lambda *_: self._handle._stop.trip())
            if sys.platform != "win32":  # otherwise a job's forked child would ignore `terminate()`
                restore = functools.partial(signal.signal, signum, previous or signal.SIG_DFL)
                os.register_at_fork(after_in_child=restore)
        concurrency = self._settings.concurrency
        return queue, functools.partial(queue.work, application.handler, concurrency=concurrency, rate=rate)

    def _failure_of(self, error: BaseException) -> Failure:
        is_loading = self._report.phase is Phase.LOADING
        if isinstance(error, Rejected):  # such as a refused token, or a deleted queue
            return Failure(str(error), Exit.NO)
        if not is_loading and isinstance(error, TypeError | ValueError):
            return Failure(f"cannot run {self._settings.handler}: {error}", Exit.USAGE)
        is_final = is_loading and not (self._settings.is_restart or isinstance(error, NotConnected))
        code = Exit.USAGE if is_final else None
        if isinstance(error, CommandError):
            return Failure(str(error), code)
        message = f"cannot {'load' if is_loading else 'run'} {self._settings.handler}: {error!r}"
        is_clear = isinstance(error, SystemExit | RaftcoordError)
        return Failure(message, code, "" if is_clear else "".join(traceback.format_exception(error)))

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

    def _send(self, phase: Phase, failure: Failure | None = None) -> None:
        """Write a line to the supervisor. Thread-safe."""
        if os.getpid() != self._pid:
            return
        with self._lock, contextlib.suppress(BrokenPipeError):  # the reaper is about to kill this process
            previous = self._report
            sessions = previous.sessions if phase is Phase.ENDED else self._sessions()
            self._report = Report(max(phase, previous.phase), sessions, failure or previous.failure)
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
    os.set_inheritable(pipe, False)
    reserve_standard_descriptors()
    for name in "stdout", "stderr":
        if stream := getattr(sys, name):  # line-buffered, or a kill would lose the last output
            raw = io.BufferedWriter(_Output(stream.fileno(), "w", closefd=False))
            setattr(sys, name, io.TextIOWrapper(raw, stream.encoding, stream.errors, line_buffering=True))
    if sys.platform != "win32":
        faulthandler.register(signal.SIGQUIT, 2)  # shows where a job hangs, and needs no GIL
    _Process(pipe, settings).run()


if __name__ == "__main__":
    main()
