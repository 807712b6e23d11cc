"""Runs programs as a Windows user does: each in a console of its own, where Ctrl-C reaches every process."""

import contextlib
import subprocess
import sys

import psutil

from tests.support.loopback import free_addresses

WAIT_S = 300
RAFTCOORD = (sys.executable, "-m", "raftcoord.cli")
OWN_CONSOLE = getattr(subprocess, "CREATE_NO_WINDOW", 0)  # `travel.py` also runs on Linux

# A process can send Ctrl-C only to its own console, so this helper joins the target's.
_CTRL_C = """
import ctypes, sys
kernel32 = ctypes.WinDLL("kernel32")
kernel32.FreeConsole()
assert kernel32.AttachConsole(int(sys.argv[1]))
assert kernel32.SetConsoleCtrlHandler(None, True)
assert kernel32.GenerateConsoleCtrlEvent(0, 0)
"""


def run(*command, stdin=b"", code=0, **options):
    """Run a command, check its exit code, and return its standard output and standard error as bytes."""
    done = subprocess.run(command, input=stdin, capture_output=True, timeout=WAIT_S, **options)
    assert done.returncode == code, (done.stdout + done.stderr).decode(errors="replace")
    return done


def start(*command, **options):
    """Start a command with both outputs in one pipe."""
    return subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="backslashreplace",
        creationflags=OWN_CONSOLE,
        **options,
    )


@contextlib.contextmanager
def running(*command, **options):
    """Start a command, and kill it and its descendants at the end."""
    with start(*command, **options) as process:
        try:
            yield process
        finally:
            kill_tree(process)


@contextlib.contextmanager
def serving(data_dir):
    """Run `raftcoord serve` as the only replica, r1. Yield its process and its client address."""
    address, peer = free_addresses(2)
    flags = [
        "--name=r1",
        f"--data-dir={data_dir}",
        f"--listen={address}",
        f"--peer=r1={peer}",
        "--ops-listen=",
        "--bootstrap=auto",
    ]
    with running(*RAFTCOORD, "serve", *flags) as process:
        yield process, address


def read_until(process, text):
    """Return the process's next lines of output, up to the first line that contains `text`."""
    lines = []
    for line in process.stdout:
        lines.append(line)
        if text in line:
            return "".join(lines)
    raise AssertionError(f"{process.args} exited without printing {text!r}:\n{''.join(lines)}")


def press_ctrl_c(process):
    run(
        sys.executable, "-I", "-S", "-c", _CTRL_C, str(process.pid), creationflags=subprocess.DETACHED_PROCESS
    )


def interrupt(process):
    """Press Ctrl-C, check that the process exits cleanly, and return the rest of its output."""
    press_ctrl_c(process)
    rest = process.stdout.read()
    assert process.wait(WAIT_S) == 0, rest
    assert "Traceback" not in rest, rest
    return rest


def kill_tree(process):
    if process.poll() is not None:
        return
    with contextlib.suppress(psutil.NoSuchProcess):
        root = psutil.Process(process.pid)
        tree = [root, *root.children(recursive=True)]
        for each in tree:
            with contextlib.suppress(psutil.NoSuchProcess, psutil.AccessDenied):  # it is already exiting
                each.kill()
        psutil.wait_procs(tree[1:], WAIT_S)
