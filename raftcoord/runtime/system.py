"""Selects the implementation of the operations that differ between POSIX systems and Windows.

The packages `posix` and `windows` have the same modules, with the same functions. The POSIX functions
document the contract, and the Windows functions document only what differs. `.ci/types` checks every caller
against both.
"""

import sys

if sys.platform == "win32":
    from raftcoord.runtime.windows import files, process, sockets
else:
    from raftcoord.runtime.posix import files, process, sockets

__all__ = ["files", "process", "sockets"]
