"""Lets a process work although its standard streams are closed, as by `>&-` or some daemons.

The next file or socket would get the descriptor of a closed stream. Stray output would then corrupt it,
`subprocess` would replace it in a child, and libuv would abort the process when it closes the descriptor.
"""

import os
from typing import Final

# Reading standard input and writing standard output still fail, so that no data is silently discarded.
_MODES: Final = {0: os.O_WRONLY, 1: os.O_RDONLY, 2: os.O_WRONLY}


def reserve_standard_descriptors() -> None:
    """Occupy the descriptors of closed standard streams. They stay closed in programs that are executed."""
    for descriptor, mode in _MODES.items():
        try:
            os.fstat(descriptor)
        except OSError:
            opened = os.open(os.devnull, mode)  # gets the lowest free descriptor
            if opened not in _MODES:  # another thread was faster
                os.close(opened)
