"""Runs a command that must not outlive its owner: `python watched.py DESCRIPTOR COMMAND…`.

This process writes its PID to the reaper's pipe, and only then execs the command. If the owner wrote the PID
instead, it could be killed before doing so, and the command would be orphaned.

This script imports only the standard library, because it runs before every command.
"""

import contextlib
import os
import signal
import sys

assert sys.platform != "win32"  # Windows has `windows_lifeline.py`

NOT_FOUND = 127
CANNOT_RUN = 126


def main(descriptor: int, command: list[str]) -> int:
    if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # an early Ctrl-C must end this process
    with contextlib.suppress(BrokenPipeError):  # the reaper was killed; the command must run anyway
        os.write(descriptor, f"+{os.getpid()}\n".encode())
    # Close on exec: only the owner may keep the reaper's pipe open.
    os.set_inheritable(descriptor, False)
    for signum in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(signum, signal.SIG_DFL)  # Python ignores both, and the command would inherit that
    try:
        os.execvp(command[0], command)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        print(f"raftcoord: cannot run {command[0]!r}: {reason}", file=sys.stderr)
        return NOT_FOUND if isinstance(error, FileNotFoundError) else CANNOT_RUN


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
