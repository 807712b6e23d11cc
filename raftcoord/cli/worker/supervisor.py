"""The supervisor. The main thread takes the signals, and each worker process has a thread that watches it."""

import contextlib
import math
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from typing import Final

import msgspec

from raftcoord.cli.exits import Exit
from raftcoord.cli.guarded_command import _handle_signals, _signal_group, start_lifeline, tag_descendants
from raftcoord.cli.output import echo_best_effort
from raftcoord.cli.worker.messages import HUNG_AFTER_S, TICK_S, Phase, Report, Settings
from raftcoord.cli.worker.sessions import RemoteSession
from raftcoord.client.net.backoff import Backoff
from raftcoord.runtime.rng import SystemRng

assert sys.platform != "win32"  # the command refuses to run there

_RESTART_FIRST_S: Final = 0.5
_RESTART_LONGEST_S: Final = 30.0  # a process that lasts this long also resets the delay
_SILENT_AFTER_S: Final = 0.5  # and between the checks of a silent process
_SLOW_LOAD_S: Final = 30.0  # an import that takes this long is reported
_EXIT_S: Final = 5.0  # for exit handlers, and threads that the application has left running
_SAME_SIGNAL_S: Final = 0.25  # `timeout` and other wrappers signal both their child and its process group
_READ_BYTES: Final = 65536


def _say(text: str) -> None:
    echo_best_effort(text, sys.stderr)


class Supervisor:
    """Keeps a number of worker processes running, until a signal or a permanent failure."""

    def __init__(self, settings: Settings, grace_s: float) -> None:
        self.settings, self.grace_s = settings, grace_s
        self.stopped_at = self.kill_at = math.inf  # threads poll them, because a signal handler takes no lock
        self.pids: set[int] = set()  # of the running worker processes
        self._code = Exit.OK
        self._has_failed = threading.Lock()  # taken by the thread that prints the permanent error

    def is_stopping(self) -> bool:
        return self.stopped_at < math.inf

    def run(self, processes: int) -> Exit:
        """Return the exit code once all processes have ended."""
        with _handle_signals(self._on_signal), ThreadPoolExecutor(processes) as pool:
            slots = [pool.submit(self._keep_running) for _ in range(processes)]
            while not self.is_stopping() and not wait(slots, TICK_S, FIRST_EXCEPTION).done:
                self._reap_orphans()
            self._stop()
            if not self._has_failed.locked():
                _say(f"raftcoord: stopping; running jobs have {self.grace_s:g} s to finish")
        for slot in slots:
            slot.result()
        return self._code

    def _on_signal(self, signum: int, frame: object) -> None:
        if (now := time.monotonic()) > self.stopped_at + _SAME_SIGNAL_S:
            self.kill_at = now
        self._stop()

    def _stop(self) -> None:
        if not self.is_stopping():
            self.stopped_at = time.monotonic()
            self.kill_at = self.stopped_at + self.grace_s

    def _reap_orphans(self) -> None:
        """As PID 1 of a container, this process inherits every orphan, which would stay a zombie."""
        with contextlib.suppress(ChildProcessError):
            while os.getpid() == 1 and (dead := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)):
                if dead.si_pid in self.pids:  # its own thread needs the exit code
                    return
                os.waitpid(dead.si_pid, 0)

    def _keep_running(self) -> None:
        has_run, backoff = False, Backoff(SystemRng(), _RESTART_FIRST_S, _RESTART_LONGEST_S)
        settings = self.settings
        while not self.is_stopping():
            child, started_at = _Child(self, settings), time.monotonic()
            error, code = child.run()
            # Once the application has run, a failed import is more likely an outage than a mistake.
            if code and (child.has_loaded or not has_run):
                if self._has_failed.acquire(blocking=False):
                    self._code = Exit(code)
                    self._stop()
                    _say(error)
                return
            if self.is_stopping():
                if error:
                    self._code = self._code or Exit.NO
                    _say(error)
                return
            has_run |= child.has_loaded
            settings = msgspec.structs.replace(settings, is_replacement=bool(child.kill_reason))
            if child.kill_reason or time.monotonic() - started_at > _RESTART_LONGEST_S:
                backoff.reset()
            restart_at = time.monotonic() + (delay_s := backoff.next_s())
            _say(f"{error or f'{child.name} has stopped'}; restarting in {delay_s:.1f} s")
            while not self.is_stopping() and time.monotonic() < restart_at:
                time.sleep(TICK_S)


class _Child:
    """One worker process, from its start until its sessions are dealt with."""

    def __init__(self, supervisor: Supervisor, settings: Settings) -> None:
        self._supervisor, self._settings = supervisor, settings
        self.name, self.has_loaded, self.kill_reason = "raftcoord: a worker process", False, ""
        self._report, self._unread = Report(), b""
        self._heard_at, self._check_at, self._kill_at = math.inf, 0.0, math.inf
        self._remote: RemoteSession | None = None  # during a silence

    def run(self) -> tuple[str, int]:
        """Return an error and an exit code, as in `Report`. Both are empty if no job was interrupted."""
        try:
            code = self._run_process()
            ending = f"exited with code {code}" if code >= 0 else f"was ended by signal {-code}"
        except OSError as error:  # such as too many processes or open files
            ending = f"could not be started: {error}"
        self._end_silence()
        if self.kill_reason:
            counts = []
            for session in self._report.sessions:
                with contextlib.closing(RemoteSession(session)) as remote:
                    counts.append(remote.end())
            requeued = sum(filter(None, counts))
            result = "its sessions will expire" if None in counts else f"requeued: {requeued}"
            ending = f"was killed, because {self.kill_reason} ({result})"
        if self._report.phase is Phase.ENDED:
            return self._report.error, self._report.code
        if self.has_loaded:
            return f"{self.name} {ending}", Exit.OK
        if self._supervisor.is_stopping():
            return "", Exit.OK
        return f"{self.name} {ending} while it loaded {self._settings.handler}", Exit.USAGE

    def _run_process(self) -> int:
        descendants, environment = tag_descendants(dict(os.environ))
        with contextlib.ExitStack() as stack:
            source, sink = os.pipe()
            stack.callback(os.close, source)
            stack.callback(os.close, sink)
            os.set_blocking(source, False)
            # Closing the lifeline kills the descendants, and waits for them.
            lifeline = stack.enter_context(contextlib.closing(start_lifeline(descendants)))
            arguments = str(sink), msgspec.json.encode(self._settings).decode()
            process = lifeline.start(
                # With -P, no file in the working directory shadows a module that raftcoord imports.
                [sys.executable, "-P", "-m", "raftcoord.cli.worker.process", *arguments],
                pass_fds=[sink],
                env=environment,
                stdin=subprocess.DEVNULL,
                process_group=0,  # Ctrl-C must not reach the jobs' subprocesses
            )
            self.name = f"raftcoord: worker process {process.pid}"
            self._supervisor.pids.add(process.pid)
            try:
                self._watch(process, source)
            finally:
                _signal_group(process.pid, signal.SIGKILL)  # without /proc, the reaper finds no orphans
                process.kill()  # it may have left its group
                code = process.wait()
                self._supervisor.pids.discard(process.pid)
            self._read(source)
            return code

    def _watch(self, process: subprocess.Popen[bytes], source: int) -> None:
        """Return once the process has exited, or must be killed."""
        signalled_as: bool | None = None
        warn_at = time.monotonic() + _SLOW_LOAD_S
        while not self.kill_reason:
            time.sleep(TICK_S)
            if process.poll() is not None:
                return
            self._read(source)
            # The application may have had its own handler for a signal that came during the import.
            if self._supervisor.is_stopping() and signalled_as != self.has_loaded:
                signalled_as = self.has_loaded
                if self._report.phase is not Phase.ENDED:
                    process.terminate()
            now, phase = time.monotonic(), self._report.phase
            if phase is Phase.LOADING and now >= warn_at:
                warn_at = math.inf
                _say(
                    f"{self.name} is still loading {self._settings.handler}. If the module runs a worker loop"
                    ' when it is imported, move the loop under `if __name__ == "__main__":`'
                )
            is_late = now >= min(self._kill_at, self._supervisor.kill_at)
            has_hung_job = phase is Phase.STUCK or (is_late and phase is Phase.REPLACING)
            if has_hung_job or (self._is_blocked(now) and not self._read(source)):
                self.kill_reason = "a job ran on without its claim"
                if not has_hung_job:
                    self.kill_reason += ", and the process was busy or frozen"
                process.send_signal(signal.SIGQUIT)  # prints the stack of each thread
                time.sleep(TICK_S)
            elif is_late:
                self.kill_reason = "its jobs did not finish in time"

    def _read(self, source: int) -> bool:
        """Take in the new reports. Return whether the process has written anything."""
        data = b""
        with contextlib.suppress(BlockingIOError):  # there is no end of file: this process has a write end
            while True:
                data += os.read(source, _READ_BYTES)
        if not data:
            return False
        self._end_silence()
        self._heard_at = time.monotonic()
        *lines, self._unread = (self._unread + data).split(b"\n")
        for line in filter(None, lines):
            previous, self._report = self._report, msgspec.json.decode(line, type=Report)
            if previous.phase < self._report.phase is Phase.REPLACING:
                _say(f"{self.name} has a hung job, and will be replaced after its other jobs")
            self.has_loaded |= self._report.phase is not Phase.ENDED
            waits_s = {Phase.REPLACING: self._supervisor.grace_s, Phase.ENDED: _EXIT_S}
            self._kill_at = min(self._kill_at, self._heard_at + waits_s.get(self._report.phase, math.inf))
        return True

    def _is_blocked(self, now: float) -> bool:
        """Whether a job without a claim blocks the event loop or holds the GIL, so that no report can say so.

        A silent process acknowledges nothing, so a claim that ends during the silence was lost. If it holds
        none, its claim has ended just before, perhaps by the job's own `ack`, so the job gets the grace.
        """
        silent_s = now - self._heard_at
        if silent_s < _SILENT_AFTER_S or now < self._check_at or self._report.phase is Phase.ENDED:
            return False
        if not (sessions := [each for each in self._report.sessions if each.queues]):
            return False
        self._check_at = now + _SILENT_AFTER_S
        remote = self._remote = self._remote or RemoteSession(sessions[0])
        is_lost = remote.has_lost_claim() or (remote.claims == {} and silent_s >= self._supervisor.grace_s)
        return is_lost and silent_s >= HUNG_AFTER_S

    def _end_silence(self) -> None:
        if self._remote:
            self._remote.close()
            self._remote = None
