"""Keeps a debugger out of the Python processes that raftcoord starts for itself.

debugpy, the debugger of VS Code, adds itself to the command line of every Python child process, which then
waits for the editor to attach. A process that calls exec waits indefinitely, because the debugger refuses
to attach to it again.
"""

import sys
from contextlib import AbstractContextManager, nullcontext


def without_debugger() -> AbstractContextManager[object]:
    """Return a context in which this thread's new child processes run undebugged."""
    # Never import pydevd, which is debugpy's engine: only a debugged process has it.
    return getattr(sys.modules.get("pydevd"), "skip_subprocess_arg_patch", nullcontext)()
