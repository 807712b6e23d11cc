"""A command that runs only while a grant is held, for `lock`, `semaphore run`, `queue claim` and others.

Invariants:
  1. The command starts after the grant, and gets SIGTERM as soon as the grant is lost.
  2. The command does not outlive this process, however that ends: the store then grants the lock to others.
  3. A signal from the terminal reaches the command once.
  4. The grant is released after the command has ended, and with its status.
  5. After a loss or a forwarded signal, all that the command started has ended as well, unless it has the
     terminal. It is killed when its time is over.
  6. A signal that comes after the end of the command does not change what happens to the grant.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import IO, Final, NamedTuple, TypeAlias, TypedDict

import click

from raftcoord import Client, Lock, MultiLock, OutcomeUnknown, RWLock, Semaphore, SemaphoreClosed
from raftcoord.cli.exits import CommandError, Exit, reject_on_windows
from raftcoord.cli.options import Duration, combine_options, connected_client
from raftcoord.client.deadline import Deadline
from raftcoord.local.lifeline import Lifeline
from raftcoord.protocol.errors import CallTimeout, LockLost, SessionLost

# Windows has no SIGHUP.
_FORWARDED_SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGINT,
    *([signal.SIGHUP] if hasattr(signal, "SIGHUP") else []),
)
_SIGNAL_EXIT_BASE: Final = 128
_DEAD_STATES: Final = (b"Z", b"X")
_GROUP_POLL_S: Final = 0.05  # nothing reports the end of a process group
_KILLED_WAIT_S: Final = 1.0  # a process that is killed ends at once, unless the kernel is busy for it
_DASHES_HINT: Final = "Write the COMMAND after --, as in: NAME -- COMMAND..."

EXIT_CODES: Final = """\b
Exit codes:
  the command's own, or 128 + N when signal N ended it
    3  no cluster can be reached
  124  timed out; the command was not started
  125  the lock, lease or claim was lost, and the command was ended
  126  the command cannot be executed
  127  there is no such command
"""


class HoldOptions(TypedDict):
    """The options of `hold_options`: durations in seconds."""

    timeout: float | None
    ttl: float
    kill_after: float


class Grant(NamedTuple):
    """A grant for a command.

    Attributes:
        environment: values for the command, by the ends of the names of the variables.
        give_back: called with the status of the command. Raises LockLost if the grant was lost before.
        stdin: standard input of the command; None for that of this process.
    """

    environment: dict[str, str | bytes]
    release: Callable[[int], object]
    stdin: bytes | None = None


Acquire: TypeAlias = Callable[[Client, Callable[[], object], float | None], Grant | None]


class CommandAfterDashes(click.Command):
    """A command with names and options in any order before a `--`, and the COMMAND to run after it.

    The callback gets the latter as `command`, which may be empty.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        try:
            rest = super().parse_args(ctx, args[:end])
        except click.UsageError as error:
            if end < len(args):
                raise
            # What it complains of may be a part of the COMMAND.
            text = f"{error.format_message().rstrip('.')}. {_DASHES_HINT}"
            raise click.UsageError(text, ctx) from None
        ctx.params["command"] = tuple(args[end + 1 :])
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "-- COMMAND..."]


class Terminated(BaseException):
    """A signal to end came before the command was started."""

    def __init__(self, signum: int) -> None:
        super().__init__(signum)
        self.signum = signum


hold_options: Final = combine_options(
    click.option("--timeout", type=Duration(), help="How long to wait.  [default: for ever]"),
    click.option(
        "--ttl",
        type=Duration(),
        default="10s",
        show_default=True,
        help="Time until others get the lock if this process crashes.",
    ),
    click.option(
        "--kill-after",
        type=Duration(),
        default="2s",
        show_default=True,
        help="If the lock is lost: time from SIGTERM to SIGKILL. After a forwarded signal: time for what "
        "the command started to end after it.",
    ),
)


def make_grant(handle: Lock | MultiLock | RWLock | Semaphore, **environment: str) -> Grant:
    """Return the newest grant of a handle; the command gets its fence besides `environment`."""

    def release(status: int) -> None:
        try:
            handle.release()
        except OutcomeUnknown:
            pass  # the command held it to its end, and the end of the session releases it
        except SemaphoreClosed as error:
            raise CommandError(str(error), Exit.LOCK_LOST) from None

    return Grant({**environment, "FENCE": str(handle.fence)}, release)


def run_while_held(
    acquire: Acquire,
    command: tuple[str, ...],
    *,
    what: str,
    env_prefix: str,
    timeout: float | None,
    ttl: float,
    kill_after: float,
) -> int:
    """Run a command while holding a grant, and return its exit status.

    Args:
        acquire: acquires the grant, given a client, a callback for its loss, and the timeout; returns None if
            that times out.
        what: the name of the object in messages.
        variables: the beginning of the names of the environment variables.
    """
    if not command:
        raise click.UsageError(f"There is no COMMAND to run. {_DASHES_HINT}")
    reject_on_windows("commands run under a lock")  # it cannot end all that a command has started
    lost = _LossFlag()
    with _exit_on_signal(), connected_client(session_ttl=ttl) as client:
        try:
            grant = _acquire_with_retry(acquire, client, lost, Deadline(timeout, time.monotonic, what))
        except TimeoutError as error:
            raise CommandError(f"{what}: {error}", Exit.LOCK_TIMEOUT) from None
        if grant is None:
            reason = f"was not acquired within {timeout:g} s" if timeout else "is not free"
            raise CommandError(f"{what} {reason}; the command was not started", Exit.LOCK_TIMEOUT)
        with _stdin_file(grant.stdin) as stdin:
            guarded = _GuardedProcess(command, _build_environment(env_prefix, grant), stdin)
            # Also while the grant is given back: if a signal ended that, an item whose work is done would
            # return to its queue.
            with _handle_signals(guarded.forward_signal):
                status = guarded.run(lost, kill_after)
                try:
                    grant.release(status)
                except LockLost:
                    lost.set()  # too late for the command to notice, but it may have run without the grant
    if lost.is_set:
        raise CommandError(f"{what} was lost", Exit.LOCK_LOST)
    return status


def _acquire_with_retry(
    acquire: Acquire, client: Client, lost: _LossFlag, deadline: Deadline
) -> Grant | None:
    """Acquire the grant; wait for it again if an outage ends the session meanwhile."""
    while True:
        try:
            remaining_s = deadline.left_s()
        except CallTimeout:
            return None
        with contextlib.suppress(SessionLost):
            return acquire(client, lost.set, remaining_s)


def _build_environment(env_prefix: str, grant: Grant) -> dict[str, str | bytes]:
    """Return our own environment with the variables of this grant, without those of an outer one."""
    prefix = f"{env_prefix}_"
    inherited = {name: text for name, text in os.environ.items() if not name.startswith(prefix)}
    return {**inherited, **{f"{prefix}{name}": text for name, text in grant.environment.items()}}


@contextlib.contextmanager
def _stdin_file(content: bytes | None) -> Iterator[IO[bytes] | None]:
    """Yield a file, in memory if possible: unlike a pipe, it needs no writer while the command reads."""
    if content is None:
        yield None
        return
    memfd_create: Callable[[str], int] | None = getattr(
        os, "memfd_create", None
    )  # some builds of Python lack it
    with open(memfd_create("stdin"), "w+b") if memfd_create else tempfile.TemporaryFile() as file:
        file.write(content)
        file.seek(0)
        yield file


class _LossFlag:
    """Whether the grant was lost, and an event for that or for the end of the command."""

    def __init__(self) -> None:
        self.is_set = False
        self.changed = threading.Event()

    def set(self) -> None:
        self.is_set = True
        self.changed.set()


class _GuardedProcess:
    """The command as a process, in a group of its own unless it needs the terminal."""

    def __init__(
        self, command: tuple[str, ...], environment: dict[str, str | bytes], stdin: IO[bytes] | None
    ) -> None:
        self._command = command
        self._environment = environment
        self._stdin = stdin
        # A group of its own lets a signal reach everything that the command started. But only the
        # foreground group may read the terminal, and that group gets Ctrl-C from it anyway.
        self._own_group = not _is_foreground()
        self._process: subprocess.Popen[bytes] | None = None  # while it runs
        self._early_signals: list[int] = []
        self._was_signalled = False

    def run(self, lost: _LossFlag, kill_after_s: float) -> int:
        """Run the command to its end and return its exit status; end it if the grant is lost."""
        lifeline = Lifeline(None)
        try:
            process = self._start(lifeline)
            threading.Thread(target=self._wait_for_exit, args=(process, lost.changed), daemon=True).start()
            lost.changed.wait()
            if process.poll() is None:
                self._send_signal(signal.SIGTERM)
                self._wait_or_kill(process, kill_after_s)
            elif self._was_signalled:
                # A shell ends at once, while the program that it started still handles the signal.
                self._wait_or_kill(process, kill_after_s)
            lifeline.forget(process.pid)
        finally:
            self._process = None
            lifeline.close()
        code = process.returncode
        return code if code >= 0 else _SIGNAL_EXIT_BASE - code

    def forward_signal(self, signum: int, frame: FrameType | None = None) -> None:
        """Send a signal of this process to the command: when it has started, and not after its end."""
        if self._process is None:
            self._early_signals.append(signum)
        elif signum != signal.SIGINT or self._own_group:
            self._relay_signal(signum)

    def _relay_signal(self, signum: int) -> None:
        self._was_signalled = True
        self._send_signal(signum)

    def _start(self, lifeline: Lifeline) -> subprocess.Popen[bytes]:
        process = lifeline.start(
            self._command,
            env=self._environment,
            stdin=self._stdin,
            process_group=0 if self._own_group else None,
        )
        self._process = process
        # Also Ctrl-C: when the terminal sent it, the process may not have existed. If it did, it is still in
        # `watched.py`, and has ended.
        for signum in self._early_signals:
            self._relay_signal(signum)
        return process

    @staticmethod
    def _wait_for_exit(process: subprocess.Popen[bytes], changed: threading.Event) -> None:
        process.wait()
        changed.set()

    def _wait_or_kill(self, process: subprocess.Popen[bytes], kill_after_s: float) -> None:
        """Wait for the end of the command and of its group; kill what is left after that time."""
        if sys.platform != "win32" and not self._wait_for_group(process, kill_after_s):
            self._send_signal(signal.SIGKILL)
            self._wait_for_group(process, _KILLED_WAIT_S)
            process.wait()

    def _wait_for_group(self, process: subprocess.Popen[bytes], wait_s: float) -> bool:
        deadline = time.monotonic() + wait_s
        while process.poll() is None or (self._own_group and _is_group_alive(process.pid)):
            if time.monotonic() > deadline:
                return False
            time.sleep(_GROUP_POLL_S)
        return True

    def _send_signal(self, signum: int) -> None:
        assert self._process is not None
        if self._own_group:
            _signal_group(self._process.pid, signum)
        else:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(signum)


def _signal_group(leader: int, signum: int) -> bool:
    """Send a signal to a process group; return whether it has a process that got it."""
    if sys.platform == "win32":
        return False
    try:
        os.killpg(leader, signum)
    except (ProcessLookupError, PermissionError):  # macOS says the latter if all of them have ended
        return False
    return True


def _is_group_alive(leader: int) -> bool:
    """Return whether a process of a group still runs.

    Linux says that a group exists until somebody has waited for each member. In many containers, process 1
    does that late or never. macOS has no /proc, and does not count those that have ended.
    """
    try:
        names = os.listdir("/proc")
    except OSError:
        return _signal_group(leader, 0)
    for name in names:
        if name.isdecimal():
            with contextlib.suppress(OSError):  # it has ended since
                with open(f"/proc/{name}/stat", "rb") as file:
                    state, _, group = file.read().rpartition(b")")[2].split()[:3]
                if int(group) == leader and state not in _DEAD_STATES:
                    return True
    return False


def _is_foreground() -> bool:
    if sys.platform == "win32":
        return False
    try:
        with open("/dev/tty", "rb") as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False


@contextlib.contextmanager
def _handle_signals(handler: Callable[[int, FrameType | None], None]) -> Iterator[None]:
    """Handle the signals that are not ignored; `nohup` ignores one for this process and for the command."""
    handled = [signum for signum in _FORWARDED_SIGNALS if signal.getsignal(signum) is not signal.SIG_IGN]
    before = {signum: signal.signal(signum, handler) for signum in handled}
    try:
        yield
    finally:
        for signum, old in before.items():
            signal.signal(signum, old)


@contextlib.contextmanager
def _exit_on_signal() -> Iterator[None]:
    """While waiting for the grant, end in an orderly way on a signal, so that the wait ends as well."""

    def on_signal(signum: int, frame: FrameType | None) -> None:
        raise Terminated(signum)

    try:
        with _handle_signals(on_signal):
            yield
    except Terminated as end:
        raise click.exceptions.Exit(_SIGNAL_EXIT_BASE + end.signum) from None
